# run: cp FILE f.py; seq 3 > a.jsonl; m="plesio map f.py:scale a.jsonl --out o"; $m; $m; sed -i 's/2$/3/' f.py; echo edit; $m
# prints: edit
# prints: plesio: warning: the results are from before ...f.py was edited; --restart applies the new code
# never: was edited
"""A user edits a function, and repeats the command of a finished map."""


def scale(record: int) -> int:
    return record * 2

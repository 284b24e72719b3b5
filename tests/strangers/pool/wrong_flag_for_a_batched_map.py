# run: echo "a b c" > in.txt && plesio map FILE:words in.txt --batch 32 --out out --workers 1
# prints: ...each call of the function gets one record, ...add --batched
"""The user takes --batch for --batched. The function then iterates over the characters of one text, without an error."""


def words(texts):
    return [len(text.split()) for text in texts]

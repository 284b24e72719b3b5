# prints: same scores: True
# prints: tasks ran on the pool: True
# prints: [0, 1, 4, 9]
# prints: caught division by zero
import joblib
from sklearn.datasets import load_iris
from sklearn.model_selection import cross_val_score
from sklearn.tree import DecisionTreeClassifier

import plesio
import plesio.integrations.joblib

x, y = load_iris(return_X_y=True)
tree = DecisionTreeClassifier(random_state=0)
alone = cross_val_score(tree, x, y)
with plesio.connect(workers=1) as client, joblib.parallel_config("plesio", client=client):
    print("same scores:", list(cross_val_score(tree, x, y, n_jobs=-1)) == list(alone))
    print("tasks ran on the pool:", client.ask("counts")["done"] > 0)
    print(joblib.Parallel(n_jobs=2)(joblib.delayed(lambda n: n * n)(n) for n in range(4)))
    try:
        joblib.Parallel(n_jobs=2)(joblib.delayed(lambda n: 1 / n)(n) for n in range(40))
    except ZeroDivisionError as error:
        print("caught", error)

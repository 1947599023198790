"""Splits scikit-learn's handwritten digits into a part to train on and a part to test with."""

from pathlib import Path

import torch
from sklearn.datasets import load_digits

images, labels = load_digits(return_X_y=True)
images, labels = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
is_test = torch.arange(len(labels)) % 5 == 0
Path("out").mkdir(exist_ok=True)
torch.save((images[~is_test], labels[~is_test]), "out/train.data")
torch.save((images[is_test], labels[is_test]), "out/test.data")

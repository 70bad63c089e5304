import torch
from common import LABELS, POINTS, network, show
from skorch import NeuralNetClassifier

classifier = NeuralNetClassifier(network(), criterion=torch.nn.CrossEntropyLoss, max_epochs=2, batch_size=16, verbose=0)
classifier.fit(POINTS.numpy(), LABELS.numpy())
show(classifier.module_)

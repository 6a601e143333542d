"""A linear regression for OpenFL, far from converged, so that every round changes the result."""

import numpy as np
from openfl.federated import DataLoader, TaskRunner
from openfl.utilities import TensorKey

FEATURES = 100_000
LEARNING_RATE = 1e-7


class Samples(DataLoader):
    """Random samples, of which `data_path` is the seed."""

    def __init__(self, data_path=None):
        generator = np.random.default_rng(int(data_path or 0))
        self.inputs = generator.standard_normal((20, FEATURES), np.float32)
        self.targets = self.inputs.sum(axis=1)

    def get_feature_shape(self):
        return [FEATURES]

    def get_train_data_size(self):
        return len(self.inputs)

    get_valid_data_size = get_train_data_size


class Trainer(TaskRunner):
    def get_tensor_dict(self, with_opt_vars):
        return {"weights": np.zeros(FEATURES, np.float32)}

    def initialize_tensorkeys_for_functions(self):
        """OpenFL requires this, but our one key is fixed."""

    def get_required_tensorkeys_for_function(self, func_name):
        return [TensorKey("weights", "GLOBAL", 0, False, ("model",))]

    def validate(self, col_name, round_num, input_tensor_dict):
        errors = self.data_loader.inputs @ input_tensor_dict["weights"] - self.data_loader.targets
        key = TensorKey("score", col_name, round_num, True, ("metric", "validate_agg"))
        return {key: np.array(-np.abs(errors).mean())}, {}

    def train(self, col_name, round_num, input_tensor_dict):
        samples = self.data_loader
        weights = input_tensor_dict["weights"]
        gradient = samples.inputs.T @ (samples.inputs @ weights - samples.targets)
        key = TensorKey("weights", col_name, round_num, False, ("trained",))
        return {key: weights - LEARNING_RATE * gradient}, {}

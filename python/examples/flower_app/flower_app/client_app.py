"""An ordinary ClientApp. It contains no code specific to the store."""

from __future__ import annotations

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from .task import EXAMPLES, Floats, evaluate, train

app = ClientApp()


@app.train()
def train_here(message: Message, context: Context) -> Message:
    """Train the global model on this node's examples."""
    config = context.run_config
    model = train(_model(message), _partition(context), int(config["local-epochs"]), float(config["learning-rate"]))
    arrays = ArrayRecord({name: Array(values) for name, values in model.items()})
    metrics = MetricRecord({"num-examples": EXAMPLES})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate_here(message: Message, context: Context) -> Message:
    """Evaluate the global model on this node's examples."""
    loss, accuracy = evaluate(_model(message), _partition(context))
    metrics = MetricRecord({"loss": loss, "accuracy": accuracy, "num-examples": EXAMPLES})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def _model(message: Message) -> dict[str, Floats]:
    return {name: array.numpy() for name, array in message.content.array_records["arrays"].items()}


def _partition(context: Context) -> int:
    return int(context.node_config["partition-id"])

"""Classifies digits with LiteRT; the model is trained and packed in place, since nothing is downloaded."""

import os

import flatbuffers
import numpy as np
from ai_edge_litert import schema_py_generated as schema
from ai_edge_litert.interpreter import Interpreter
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression


def tflite(weights: np.ndarray, bias: np.ndarray, batch: int) -> bytes:
    """One dense layer. The usual converter needs all of TensorFlow."""
    shapes = [([batch, 64], 0), ([10, 64], 1), ([10], 2), ([batch, 10], 0)]
    tensors = [schema.TensorT(shape=shape, buffer=buffer) for shape, buffer in shapes]
    layer = schema.OperatorT(inputs=[0, 1, 2], outputs=[3])
    model = schema.ModelT(
        version=3,
        operatorCodes=[schema.OperatorCodeT(builtinCode=schema.BuiltinOperator.FULLY_CONNECTED)],
        subgraphs=[schema.SubGraphT(tensors=tensors, inputs=[0], outputs=[3], operators=[layer])],
        buffers=[schema.BufferT(), *(schema.BufferT(data=part.astype("float32").tobytes()) for part in (weights, bias))],
    )
    builder = flatbuffers.Builder()
    builder.Finish(model.Pack(builder), b"TFL3")
    return bytes(builder.Output())


images, labels = load_digits(return_X_y=True)
images = (images / 16).astype("float32")
fitted = LogisticRegression(max_iter=200).fit(images[:1500], labels[:1500])
interpreter = Interpreter(model_content=tflite(fitted.coef_, fitted.intercept_, len(images[1500:])))
interpreter.allocate_tensors()
interpreter.set_tensor(0, images[1500:])
interpreter.invoke()
accuracy = np.mean(interpreter.get_tensor(3).argmax(1) == labels[1500:])
print(f"{os.environ['BERTH_NODE_NAME']}: accuracy {accuracy:.2f}", flush=True)

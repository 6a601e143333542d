"""Runs a built-in adapter with one safeguard removed, while its `store.toml` still declares the guarantee.

`harness check` must catch each of these variants. They run in the folder that has their name.
"""

import pathlib
import runpy
import sys

ENTRANTS = pathlib.Path(__file__).resolve().parent.parent / "entrants"
sys.path.insert(0, str(ENTRANTS))
import protocol  # noqa: E402


class NoWait:
    """Valkey acknowledges a put when the primary has it."""

    def write(self, request, *commands):
        if request.op == "put":
            return self.send(request, commands)[-1]
        return super().write(request, *commands)


class NoFsync:
    """etcd acknowledges a put when a majority has it in the page cache."""

    def configure(self, request):
        response = super().configure(request)
        response["servers"][0].append("--unsafe-no-fsync")
        return response


class LocalReads:
    """etcd reads from the local member if the leader does not answer."""

    def txn(self, request, **fields):
        if request.op != "latest":
            return super().txn(request, **fields)

        import grpc
        from etcd3aio._protobuf import rpc_pb2

        query = rpc_pb2.TxnRequest(**fields)
        try:
            return self.kv.Txn(query, timeout=1)
        except grpc.RpcError:
            for operation in query.success:
                operation.request_range.serializable = True
            return self.kv.Txn(query, timeout=request.left_s())


class NoFencing:
    """etcd stores a put whatever its token."""

    def txn(self, request, **fields):
        if request.op == "put":
            fields["compare"] = []
        return super().txn(request, **fields)


VARIANTS = {
    "valkey-no-wait": NoWait,
    "etcd-no-fsync": NoFsync,
    "etcd-local-reads": LocalReads,
    "etcd-no-fencing": NoFencing,
}
name = pathlib.Path.cwd().name
serve = protocol.serve


def serve_variant(honest):
    class Variant(VARIANTS[name], type(honest)):
        pass

    serve(Variant())


protocol.serve = serve_variant
runpy.run_path(str(ENTRANTS / name.partition("-")[0] / "adapter.py"), run_name="__main__")

"""Garage, through the S3 API, as a checkpoint store.

Garage has no conditional writes, so the lowest node is always the aggregator. Each time it starts, it
increments the token in the object `lease`. A checkpoint is one object, whose key starts with the token and
whose first line is the record. Readers take the highest key.
"""

import hashlib
import io
import json
import os
import shutil
import sys
import threading
import urllib.request

import boto3
import botocore.config
import nacl.bindings

sys.path.insert(0, "..")
import protocol

BUCKET = "checkpoints"
PREFIX = "checkpoint/"


class Body:
    """Streams a line and then a file, without copying the file."""

    def __init__(self, request, line, file):
        self.request = request
        self.line = io.BytesIO(line)
        self.file = file

    def read(self, size=-1):
        self.request.left_s()
        data = self.line.read(size)
        return data + self.file.read(size - len(data) if size >= 0 else -1)


class Garage:
    def configure(self, request):
        def derive(purpose):
            return hashlib.sha256(f"{request.secret} {purpose}".encode())

        self.node = request.node
        self.ports = request.ports
        self.addresses = {n["node"]: n["address"] for n in request.nodes}
        self.aggregator = min(self.addresses)
        self.token = None
        self.acquiring = threading.Lock()
        self.setting_up = threading.Lock()
        self.admin_token = derive("admin").hexdigest()
        self.key_id = "GK" + derive("key id").hexdigest()[:24]
        self.key = derive("key").hexdigest()
        # With derived identities, nodes know each other in advance, and a wiped node keeps its place.
        pairs = {n: nacl.bindings.crypto_sign_seed_keypair(derive(n).digest()) for n in self.addresses}
        self.ids = {node: public.hex() for node, (public, _) in pairs.items()}
        meta = os.path.join(request.dir, "meta")
        os.makedirs(meta, exist_ok=True)
        for name, content in zip(("node_key.pub", "node_key"), pairs[self.node], strict=True):
            protocol.write_private(os.path.join(meta, name), content)

        address = self.addresses[self.node]
        self.peers = [f"{self.ids[n]}@{a}:{self.ports['rpc']}" for n, a in self.addresses.items() if a != address]
        config = {
            "metadata_dir": meta,
            "data_dir": os.path.join(request.dir, "data"),
            "replication_factor": len(self.addresses),
            "metadata_fsync": True,
            "data_fsync": True,
            "compression_level": "none" if request.compression == "off" else 1,
            "rpc_secret": request.secret,
            "rpc_bind_addr": f"{address}:{self.ports['rpc']}",
            "rpc_public_addr": f"{address}:{self.ports['rpc']}",
            "bootstrap_peers": self.peers,
            "s3_api.s3_region": "garage",
            "s3_api.api_bind_addr": f"{address}:{self.ports['s3']}",
            "admin.api_bind_addr": f"{address}:{self.ports['admin']}",
            "admin.admin_token": self.admin_token,
        }
        path = os.path.join(request.dir, "garage.toml")
        protocol.write_private(path, "".join(f"{k} = {json.dumps(v, ensure_ascii=False)}\n" for k, v in config.items()))
        # The local server lives and dies with this adapter, so there is no other to fall back on.
        self.s3 = boto3.client(
            "s3",
            endpoint_url=f"http://{address}:{self.ports['s3']}",
            region_name="garage",
            aws_access_key_id=self.key_id,
            aws_secret_access_key=self.key,
            config=botocore.config.Config(
                proxies={},
                retries={"total_max_attempts": 1},
                # The harness verifies a digest, so a pass over the file to hash it would be wasted.
                s3={"addressing_style": "path", "payload_signing_enabled": False},
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
            ),
        )
        # By default, Garage logs every request.
        return {"servers": [["env", "RUST_LOG=warn", "garage", "--config", path, "server"]]}

    def admin(self, request, node, call, body=None):
        query = urllib.request.Request(
            f"http://{self.addresses[node]}:{self.ports['admin']}/v2/{call}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self.admin_token}"},
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(query, timeout=request.left_s()) as response:
            return json.load(response)

    def connect(self, request):
        try:
            self.s3.list_objects_v2(Bucket=BUCKET, MaxKeys=1)
        except self.s3.exceptions.ClientError:
            # Garage itself tries again only once a minute to reach peers that started later.
            self.admin(request, self.node, "ConnectClusterNodes", self.peers)
            if self.node == self.aggregator:
                # A request that has timed out may still be creating the bucket.
                with self.setting_up:
                    self.set_up(request)
            self.s3.list_objects_v2(Bucket=BUCKET, MaxKeys=1)

    def set_up(self, request):
        def change(call, **body):
            return self.admin(request, self.node, call, body)

        def ask_all(call):
            # After a wipe, only the other nodes know what exists. A second bucket would hide the first.
            return [self.admin(request, node, call) for node in self.addresses]

        if not any(layout["version"] for layout in ask_all("GetClusterLayout")):
            roles = [{"id": i, "zone": f"node{n}", "capacity": 10**11, "tags": []} for n, i in self.ids.items()]
            change("UpdateClusterLayout", roles=roles)
            change("ApplyClusterLayout", version=1)
        if not any(ask_all("ListKeys")):
            change("ImportKey", accessKeyId=self.key_id, secretAccessKey=self.key, name="harness")
        buckets = [bucket for listed in ask_all("ListBuckets") for bucket in listed]
        if not buckets:
            buckets = [change("CreateBucket", globalAlias=BUCKET)]
        permissions = {"read": True, "write": True}
        change("AllowBucketKey", bucketId=buckets[0]["id"], accessKeyId=self.key_id, permissions=permissions)

    def stored_token(self):
        try:
            return int(self.s3.get_object(Bucket=BUCKET, Key="lease")["Body"].read())
        except self.s3.exceptions.NoSuchKey:
            return None

    def acquire(self, request):
        if self.node != self.aggregator:
            token = self.stored_token()
            return {"holder": self.aggregator if token else None, "token": token, "acquired": False}
        with self.acquiring:
            request.left_s()
            acquired = self.token is None
            if acquired:
                token = (self.stored_token() or 0) + 1
                self.s3.put_object(Bucket=BUCKET, Key="lease", Body=b"%d" % token)
                # If the answer would come too late, the next request must acquire again.
                request.left_s()
                self.token = token
            return {"holder": self.node, "token": self.token, "acquired": acquired}

    def renew(self, request):
        return {"held": request.token == self.token}

    def keys(self):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=PREFIX)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def put(self, request):
        if self.token is not None and request.token < self.token:
            return {"stored": False}
        key = PREFIX + request.version()
        line = json.dumps(request.record).encode() + b"\n"
        # Garage splits an object into blocks and pipelines them, so a multipart upload would gain nothing.
        with open(request.file, "rb") as file:
            size = len(line) + os.fstat(file.fileno()).st_size
            self.s3.put_object(Bucket=BUCKET, Key=key, Body=Body(request, line, file), ContentLength=size)
        protocol.in_background(lambda: self.delete_before(key))
        return {"stored": True}

    def delete_before(self, key):
        for old in self.keys():
            if old < key:
                self.s3.delete_object(Bucket=BUCKET, Key=old)

    def latest(self, request):
        # A later put can delete the object between the listing and the read.
        return request.retry(self.s3.exceptions.NoSuchKey, lambda: self.read(request))

    def read(self, request):
        key = max(self.keys(), default=None)
        if key is None:
            return {"record": None}
        body = self.s3.get_object(Bucket=BUCKET, Key=key)["Body"]
        with io.BufferedReader(body) as stream, request.output() as file:
            record = json.loads(stream.readline())
            shutil.copyfileobj(stream, file, 1 << 20)
        return {"record": record}


protocol.serve(Garage())

"""A catalog with a slow database: `python server.py CACHE`. Its handlers know nothing of the cache."""

import sqlite3
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import catalog_pb2
import catalog_pb2_grpc
import grpc
from grpc_reflection.v1alpha import reflection

from cacheservice import SyncClient
from cacheservice.contrib.grpc import CacheInterceptor

database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
database.executescript("CREATE TABLE products (id, name); INSERT INTO products VALUES ('42', 'Teapot')")


def query(sql, *values):
    print(f"  [database] {sql}", file=sys.stderr)
    time.sleep(1)
    return database.execute(sql, values).fetchone()


class Catalog(catalog_pb2_grpc.CatalogServicer):
    def GetProduct(self, request, context):
        row = query("SELECT name FROM products WHERE id = ?", request.id)
        if row is None:
            context.abort(grpc.StatusCode.NOT_FOUND, f"there is no product {request.id}")
        return catalog_pb2.Product(id=request.id, name=row[0])

    def UpdateProduct(self, request, context):
        query("UPDATE products SET name = ? WHERE id = ?", request.product.name, request.product.id)
        return request.product


caching = CacheInterceptor(SyncClient(sys.argv[1]), catalog_pb2)
server = grpc.server(ThreadPoolExecutor(32), interceptors=[caching])
catalog_pb2_grpc.add_CatalogServicer_to_server(Catalog(), server)
reflection.enable_server_reflection(["shop.Catalog"], server)
port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(port, flush=True)
server.wait_for_termination()

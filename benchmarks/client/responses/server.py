"""The Python service of grpc_responses.py. It takes the flags of the Go service beside it."""

import argparse
import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import redis
import redis.asyncio
import shop_pb2 as pb
import shop_pb2_grpc as services

from cacheservice import Client, SyncClient
from cacheservice.contrib.grpc import AsyncCacheInterceptor, CacheInterceptor, CachePolicy

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=("threads", "aio"))
parser.add_argument("-cache")
parser.add_argument("-valkey")
parser.add_argument("-ttl", type=int)
parser.add_argument("-query-ms", type=float)
parser.add_argument("-bytes", type=int, default=500)
options = parser.parse_args()
policies = {"shop.Catalog.GetProduct": CachePolicy(key="product:{id}", public=True, ttl_seconds=options.ttl)}
queries = []


def row(request):
    queries.append(request.id)
    return pb.Product(id=request.id, name="Teapot", description="x" * options.bytes)


class Catalog(services.CatalogServicer):
    def GetProduct(self, request, context):
        time.sleep(options.query_ms / 1_000)
        return row(request)

    def CountQueries(self, request, context):
        return pb.Product(queries=len(queries))


class CacheAside(Catalog):
    def __init__(self):
        self.cache = redis.Redis.from_url(f"redis://{options.valkey}")

    def GetProduct(self, request, context):
        key = f"product:{request.id}"
        if (data := self.cache.get(key)) is not None:
            return pb.Product.FromString(data)
        product = super().GetProduct(request, context)
        self.cache.set(key, product.SerializeToString(), ex=options.ttl)
        return product


class AsyncCatalog(Catalog):
    async def GetProduct(self, request, context):
        await asyncio.sleep(options.query_ms / 1_000)
        return row(request)


class AsyncCacheAside(AsyncCatalog):
    def __init__(self):
        self.cache = redis.asyncio.Redis.from_url(f"redis://{options.valkey}")

    async def GetProduct(self, request, context):
        key = f"product:{request.id}"
        if (data := await self.cache.get(key)) is not None:
            return pb.Product.FromString(data)
        product = await super().GetProduct(request, context)
        await self.cache.set(key, product.SerializeToString(), ex=options.ttl)
        return product


def serve_in_threads():
    caching = [CacheInterceptor(SyncClient(options.cache), pb, policies=policies)] if options.cache else []
    server = grpc.server(ThreadPoolExecutor(64), interceptors=caching)
    services.add_CatalogServicer_to_server(Catalog() if options.cache else CacheAside(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    print(port, flush=True)
    sys.stdin.read()
    server.stop(0).wait()


async def serve_in_tasks():
    caching = [AsyncCacheInterceptor(Client(options.cache), pb, policies=policies)] if options.cache else []
    server = grpc.aio.server(interceptors=caching)
    services.add_CatalogServicer_to_server(AsyncCatalog() if options.cache else AsyncCacheAside(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(0)


if options.kind == "threads":
    serve_in_threads()
else:
    asyncio.run(serve_in_tasks())

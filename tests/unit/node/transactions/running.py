"""Runs Redis commands as one transaction on a node."""

from typing import Any

from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Transaction, TransactionResult
from cacheservice.resp.transaction import build
from tests.unit.node.nodes import Cluster

STRICT = Namespaces(NamespacePolicy(is_strict=True))


def transaction(*commands: str) -> Transaction:
    return build([each.encode().split() for each in commands], 2, 0)


async def run(cluster: Cluster, *commands: str, via: str = "n1") -> Any:
    """Returns the last line of each reply, or the error."""
    result = await cluster.one(via, transaction(*commands))
    if not isinstance(result, TransactionResult):
        return result
    return [reply.decode().splitlines()[-1] for reply in result.response]

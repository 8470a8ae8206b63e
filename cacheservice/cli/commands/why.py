"""why: describes a key's entry, or tells when and why it went."""

from google.protobuf.json_format import MessageToDict

from cacheservice.cli.commands.entries import Key
from cacheservice.cli.connecting import open_client, with_tls_flags
from cacheservice.cli.terminal.output import DEFAULT_TARGET, Json, Target, print_json, run, split_targets
from cacheservice.client.values.keys import checked_key
from cacheservice.explain.key import describe_key
from cacheservice.v1.explain_pb2 import ExplainRequest, ExplainResponse


@with_tls_flags
def why(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Show a key's owners, the rules of its namespace, and its entry; or when and why the entry went.

    This needs the right to read the key, and does not count as a read.
    """

    async def work() -> ExplainResponse:
        request = ExplainRequest(key=checked_key(key))
        async with open_client(split_targets(target)) as client:
            response: ExplainResponse = await client.nodes.call(
                lambda node, timeout: node.explain.Explain(request, timeout=timeout), idempotent=True
            )
            return response

    response = run(work())
    if json:
        print_json(MessageToDict(response, preserving_proto_field_name=True))
    else:
        for label, text in describe_key(response).items():
            print(f"{label:<11}{text}")

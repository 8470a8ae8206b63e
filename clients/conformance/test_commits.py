"""What waits for a commit is stored only if its key is unchanged.

An integration holds no lease meanwhile, but the version of the key's entry, or of a placeholder.
"""

import pytest

from clients.conformance.adapter import Adapter

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


@pytest.mark.parametrize("change", ["none", "set", "delete", "tag", "prefix", "reserved anew"])
async def test_what_waits_for_a_commit_is_stored_only_if_its_key_is_unchanged(
    client: Adapter, key: str, change: str
) -> None:
    async def reserve() -> object:
        return await client("set", key=key, value="reserved", tags=[key], if_absent=True)

    version = await reserve()
    match change:
        case "set":
            await client("set", key=key, value="newer")
        case "delete":
            await client("delete", key=key)
        case "tag":
            await client("invalidate_tag", tag=key)
        case "prefix":
            await client("invalidate_prefix", prefix=key)
        case "reserved anew":
            await client("delete", key=key)
            await reserve()

    stored = await client("set", key=key, value="committed", if_version=version)
    assert (stored is not None) == (change == "none")
    # Giving up the reservation must not remove what has replaced it.
    assert await client("delete", key=key, if_version=version) is False
    left = {"none": "committed", "set": "newer", "reserved anew": "reserved"}.get(change)
    assert await client("get", key=key) == left

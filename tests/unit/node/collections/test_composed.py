from random import Random

from cacheservice.node.collections.edit import Edit, Part, composed


def random_parts(random: Random, size: int) -> list[Part]:
    parts: list[Part] = []
    for _ in range(random.randrange(6)):
        start = random.randint(0, size)
        is_span = random.random() < 0.6
        parts.append(
            (start, random.randint(start, size)) if is_span else random.randbytes(random.randrange(3))
        )
    return parts


def test_composed_edits_give_the_same_value_as_successive_ones() -> None:
    random, original = Random(1), bytes(range(12))
    for _ in range(2_000):
        first = random_parts(random, len(original))
        between = Edit(original, first).value()
        second = random_parts(random, len(between))
        both = composed(first, second)
        assert both is not None
        assert Edit(original, both).value() == Edit(between, second).value()

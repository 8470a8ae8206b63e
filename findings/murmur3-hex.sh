#!/usr/bin/env bash
# One MurmurHash3, three ways to write it.
#
# xxHash and SHA-256 of a key look the same in every language, and one would guess so of the 128-bit
# MurmurHash3 with the same variant and seed. The numbers agree, but the bytes do not: `Sum` of the Go module
# spaolacci/murmur3 1.1.0 writes both halves with the high byte first, `digest` of Python's mmh3 5.3.2 with
# the low byte first, and `hash128` puts the second half before the first. A key, a shard or a file that is
# named by this hash is found by the writer's language alone. Agree on two 64-bit numbers, not on "the hex
# digest".
set -euo pipefail
dir=$(mktemp -d)
export GOMODCACHE="$dir/modules" GOFLAGS="-mod=mod -modcacherw"
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install --quiet --disable-pip-version-check mmh3==5.3.2
cd "$dir"

cat > main.go <<'GO'
package main

import (
	"fmt"

	"github.com/spaolacci/murmur3"
)

func main() {
	hash := murmur3.New128()
	hash.Write([]byte("user:1"))
	high, low := hash.Sum128()
	fmt.Printf("%x %d %d\n", hash.Sum(nil), high, low)
}
GO
go mod init finding 2> /dev/null
go get github.com/spaolacci/murmur3@v1.1.0 2> /dev/null
go run . > go.txt

"$dir/venv/bin/python" - <<'PY'
import mmh3

text, *numbers = open("go.txt").read().split()
digest, as_number = mmh3.mmh3_x64_128_digest(b"user:1").hex(), f"{mmh3.hash128(b'user:1'):032x}"
print("Go,     Sum:    ", text)
print("Python, digest: ", digest)
print("Python, hash128:", as_number)
print("two numbers, Go:    ", *numbers)
print("two numbers, Python:", *mmh3.hash64(b"user:1", signed=False))
assert [int(number) for number in numbers] == list(mmh3.hash64(b"user:1", signed=False))
assert len({text, digest, as_number}) == 3
PY

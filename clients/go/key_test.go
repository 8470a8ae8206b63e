package cacheservice_test

import (
	"encoding/hex"
	"encoding/json"
	"math/big"
	"net"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	. "cacheservice"
)

func TestKeyVectors(t *testing.T) {
	var vectors struct {
		Keys []struct {
			Template, Key, Tag string
			Values             []map[string]string
		}
	}
	f := fixture{T: t}
	f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/keys.json")), &vectors), nil)
	f.equal(len(vectors.Keys) > 0, true)
	for _, v := range vectors.Keys {
		var values []any
		for _, typed := range v.Values {
			for kind, text := range typed {
				values = append(values, valueOf(kind, text))
			}
		}
		f.equal(must(Key(v.Template, values...)), v.Key)
		if tag := must(Tag(v.Template, values...)); len(v.Tag) <= 128 {
			f.equal(tag, v.Tag)
		} else { // The interceptors' vectors have the exact form.
			f.equal(len(tag) <= 128 && tag[:50] == v.Tag[:50], true)
		}
	}
}

func TestALoadLeavesAKeyToTheMoreSpecificTemplate(t *testing.T) {
	var vectors struct {
		Rivals []struct {
			Template, Other, Key string
			Values               []any
			IsTaken              bool `json:"is_taken"`
		}
	}
	contract(t, func(f fixture) {
		f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/keys.json")), &vectors), nil)
		f.equal(len(vectors.Rivals) > 0, true)
		for _, v := range vectors.Rivals {
			MustKeyTemplate(v.Other)
			key := must(Key(v.Template, v.Values...))
			f.equal(key, v.Key)
			must(f.cache.Set(f.ctx, v.Key, "other"))
			f.equal(must(f.cache.GetOrLoad(f.ctx, key, returning("own", nil))) == "own", v.IsTaken)
			f.equal(must(f.cache.Get(f.ctx, v.Key)), "other")
			for _, derived := range []string{v.Key, key + ":v2", "eu/" + key, key + "s"} {
				must(f.cache.Set(f.ctx, derived, "other"))
				f.equal(must(f.cache.GetOrLoad(f.ctx, derived, returning("own", nil))) == "own", v.IsTaken && derived != key+"s")
			}
			f.equal(must(f.client.Delete(f.ctx, key)), true)
			f.equal(must(f.cache.GetOrLoad(f.ctx, key, returning("own", nil))), "own")
			f.equal(must(f.client.Delete(f.ctx, key)), !v.IsTaken)
		}
		key := must(Key(vectors.Rivals[0].Template, vectors.Rivals[0].Values...))
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, key, returning("", ErrNotFound), AbsentTTL(time.Hour))), ErrNotFound)
		f.is(errorOf(f.cache.GetOrLoad(f.ctx, key, returning("", os.ErrClosed))), os.ErrClosed)
	})
}

func valueOf(kind, text string) any {
	switch kind {
	case "str":
		return text
	case "float":
		return must(strconv.ParseFloat(text, 64))
	case "bool":
		return text == "True"
	case "bytes":
		return must(hex.DecodeString(text))
	case "int":
		if text[0] == '-' {
			return must(strconv.ParseInt(text, 10, 64))
		}
		return must(strconv.ParseUint(text, 10, 64))
	}
	return nil
}

func TestKeySpellsNamedTypesAndPointers(t *testing.T) {
	type id string
	key := must(Key("a:{id}:{month}:{page}:{size}:{text}", id("None"), time.May, (*int)(nil), &[]uint8{7}[0], "\xff"))
	fixture{T: t}.equal(key, "a:'None':5:None:7:bytes(ff)")
}

func TestKeyRefusesWhatOtherLanguagesWouldSpellDifferently(t *testing.T) {
	f := fixture{T: t}
	for _, spell := range []func(string, ...any) (string, error){Key, Tag} {
		for _, value := range []any{time.Now(), time.Second, new(time.Duration), [16]byte{}, net.IPv6loopback, big.NewInt(1), []string{"a"}} {
			_, err := spell("a:{x}", value)
			f.is(err, ErrInvalidArgument)
			f.equal(strings.Contains(err.Error(), `{x} in "a:{x}"`), true)
		}
		for _, template := range []string{"a", "a:{x}:{y}", "a:{x}}", "a:{x:lower}", "a:{*}", "\xff:{x}"} {
			_, err := spell(template, 1)
			f.is(err, ErrInvalidArgument)
		}
	}
}

package cacheservice_test

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"math"
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	. "cacheservice"
	"cacheservice/cachetest"
	driver "cacheservice/driver/v1"
	"cacheservice/internal/origin"
	"cacheservice/internal/ring"
	pb "cacheservice/v1"
)

func TestRingVectors(t *testing.T) {
	var vectors struct {
		Positions []struct {
			Key      string
			Position uint64 `json:",string"`
		}
		Rings []struct {
			Topology json.RawMessage
			Owners   map[string][]string
		}
	}
	f := fixture{T: t}
	f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/ring.json")), &vectors), nil)
	f.equal(min(len(vectors.Positions), len(vectors.Rings)) > 0, true)
	for _, v := range vectors.Positions {
		f.equal(ring.Position(v.Key), v.Position)
	}
	for _, v := range vectors.Rings {
		var topology pb.Topology
		f.is(protojson.Unmarshal(v.Topology, &topology), nil)
		r := ring.New(&topology)
		if allocations := testing.AllocsPerRun(1, func() { r = r.Update(&topology) }); allocations > 2 {
			t.Errorf("the same ring was built again, with %v allocations", allocations)
		}
		for key, owners := range v.Owners {
			f.equal(r.Members[r.Find(key, func(int) bool { return true })].NodeId, owners[0])
		}
	}
}

func TestValueVectors(t *testing.T) {
	var vectors struct {
		Compression, Undecodable, JSON []struct {
			Plain, Stored string
			Exact         bool
			Value         any
		}
	}
	config := cachetest.NewServer(t).Config()
	plain := newFixture(t, config).client
	raw := driver.NewDriverServiceClient(plain.Conn())
	config.CompressAbove = 64
	f := newFixture(t, config)
	f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/values.json")), &vectors), nil)
	f.equal(min(len(vectors.Compression), len(vectors.Undecodable), len(vectors.JSON)) > 0, true)
	write := func(c *Client, data string) { must(c.Set(f.ctx, f.key, must(hex.DecodeString(data)))) }
	store := func(data string) { must(plain.SetStored(f.ctx, f.key, must(hex.DecodeString(data)))) }
	read := func(c *Client) string { return hex.EncodeToString(must(c.Get(f.ctx, f.key))) }
	for _, v := range vectors.Compression {
		store(v.Stored)
		f.equal(read(f.client), v.Plain)
		f.equal(read(plain), v.Plain)
		write(plain, v.Plain)
		f.equal(read(f.client), v.Plain)
		write(f.client, v.Plain)
		if f.equal(read(f.client), v.Plain); v.Exact {
			f.equal(hex.EncodeToString(must(raw.Get(f.ctx, &driver.GetRequest{Key: f.key})).Value), v.Stored)
		}
	}
	for _, v := range vectors.Undecodable {
		store(v.Stored)
		f.is(errorOf(f.client.Get(f.ctx, f.key)), ErrUndecodable)
	}
	for _, v := range vectors.JSON {
		store(v.Stored)
		f.equal(must(Typed[any](f.client).Get(f.ctx, f.key)), v.Value)
	}
}

func TestOriginVectors(t *testing.T) {
	var vectors struct {
		Stories []struct {
			Name    string
			Limit   uint32 `json:"max_concurrent_loads"`
			Clients uint32 `json:"loading_clients"`
			Steps   []struct {
				Do                    string
				At, Limit             float64
				First, Last, Admitted int
			}
		}
	}
	f := fixture{T: t}
	f.is(json.Unmarshal(must(os.ReadFile("../conformance/vectors/origin.json")), &vectors), nil)
	f.equal(len(vectors.Stories) > 0, true)
	for _, story := range vectors.Stories {
		o, permits := new(origin.Origin), map[int]*origin.Permit{}
		o.Configure(story.Limit, story.Clients)
		for _, step := range story.Steps {
			now, admitted := time.UnixMilli(int64(step.At*1_000)), 0
			for load := step.First; load <= step.Last; load++ {
				if step.Do == "begin" {
					if permits[load] = o.Begin(now); permits[load] != nil {
						admitted++
					}
				} else if permits[load] != nil {
					o.Free(permits[load], now)
				}
			}
			got, want := o.Limit(), cmp.Or(step.Limit, origin.Unlimited)
			if admitted != step.Admitted || !(got == want || math.Abs(got-want) < 1e-6) {
				t.Errorf("%s: admitted %d with the limit %v, want %+v", story.Name, admitted, got, step)
			}
		}
	}
}

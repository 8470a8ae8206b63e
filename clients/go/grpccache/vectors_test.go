package grpccache

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/structpb"

	"cacheservice/cachetest"
	pb "cacheservice/internal/conformance/v1"
	"cacheservice/internal/uncached"
)

var keysFile = pb.File_clients_conformance_responses_keys_proto

type vector struct {
	Policies []struct {
		Method            string
		Cache, Invalidate json.RawMessage
	}
	Mentions           []string
	Change, File, Mark string
	Calls              []struct {
		Request    string
		Headers    [][2]string
		Keys, Tags []string
	}
}

func readVectors(t *testing.T) (vectors struct{ Stories, Refused, Shapes []vector }) {
	equal(t, json.Unmarshal(must(os.ReadFile("../../conformance/vectors/responses.json")), &vectors), nil)
	equal(t, min(len(vectors.Stories), len(vectors.Refused), len(vectors.Shapes)) > 0, true)
	return vectors
}

func (v vector) start(t *testing.T, file protoreflect.FileDescriptor) (*Interceptor, error) {
	options := []Option{Files(file)}
	for _, p := range v.Policies {
		if cache, invalidate := new(CachePolicy), new(InvalidationPolicy); p.Cache != nil {
			equal(t, protojson.Unmarshal(p.Cache, cache), nil)
			options = append(options, Cache("conformance.Keys."+p.Method, cache))
		} else {
			equal(t, protojson.Unmarshal(p.Invalidate, invalidate), nil)
			options = append(options, Invalidate("conformance.Keys."+p.Method, invalidate))
		}
	}
	return New(cachetest.New(t), options...)
}

func generated(descriptor protoreflect.MessageDescriptor) proto.Message {
	return must(protoregistry.GlobalTypes.FindMessageByName(descriptor.FullName())).New().Interface()
}

func dynamic(descriptor protoreflect.MessageDescriptor) proto.Message {
	return dynamicpb.NewMessage(descriptor)
}

func reloaded(file protoreflect.FileDescriptor) protoreflect.FileDescriptor {
	return must(protodesc.NewFile(protodesc.ToFileDescriptorProto(file), protoregistry.GlobalFiles))
}

func TestStories(t *testing.T) {
	t.Run("generated", func(t *testing.T) { tellStories(t, keysFile, generated) })
	t.Run("dynamic", func(t *testing.T) { tellStories(t, reloaded(keysFile), dynamic) })
	t.Run("other descriptors", func(t *testing.T) { tellStories(t, reloaded(keysFile), generated) })
}

func tellStories(t *testing.T, file protoreflect.FileDescriptor, newRequest func(protoreflect.MessageDescriptor) proto.Message) {
	for _, story := range readVectors(t).Stories {
		server := must(story.start(t, file)).methods["/conformance.Keys/"+story.Policies[0].Method]
		for _, call := range story.Calls {
			request, headers := newRequest(server.Input()), metadata.MD{}
			equal(t, proto.Unmarshal(must(hex.DecodeString(call.Request)), request), nil)
			for _, header := range call.Headers {
				headers.Append(header[0], header[1])
			}
			var keys, tags []string
			switch fields := must(fieldsOf(request, server.Input())); m := server.(type) {
			case *reads:
				if key, why := m.keyOf(metadata.NewIncomingContext(t.Context(), headers), fields); why == uncached.None {
					keys = []string{key}
				}
				tags = tagsOf(m.tags, fields)
			case *invalidations:
				for _, n := range m.removedBy(fields) {
					if n.isTag {
						tags = append(tags, n.text)
					} else {
						keys = append(keys, n.text)
					}
				}
			}
			if !slices.Equal(keys, call.Keys) || !slices.Equal(tags, call.Tags) {
				t.Errorf("%s: got %q and %q for %+v", story.Policies[0], keys, tags, call)
			}
		}
	}
}

func TestRefusedPolicies(t *testing.T) {
	for _, v := range readVectors(t).Refused {
		_, err := v.start(t, keysFile)
		if err == nil || slices.ContainsFunc(v.Mentions, func(text string) bool { return !strings.Contains(err.Error(), text) }) {
			t.Errorf("%s: got %v, want %q", v.Policies, err, v.Mentions)
		}
	}
	newer := &CachePolicy{Key: "a:{*}", Public: true}
	newer.ProtoReflect().SetUnknown([]byte{0x78, 1})
	const name = "conformance.Keys.Name"
	for mention, options := range map[string][]Option{
		"no method has a policy": nil,
		"nil":                    {Cache(name, nil)},
		"newer":                  {Cache(name, newer)},
		"several":                {Cache(name, &CachePolicy{Key: "a:{*}", Public: true}), Invalidate(name, &InvalidationPolicy{Tags: []string{"a"}})},
	} {
		if _, err := New(cachetest.New(t), append(options, Files(keysFile))...); err == nil || !strings.Contains(err.Error(), mention) {
			t.Errorf("got %v, want %q", err, mention)
		}
	}
}

func TestShapes(t *testing.T) {
	for _, v := range readVectors(t).Shapes {
		file := &descriptorpb.FileDescriptorProto{}
		equal(t, proto.Unmarshal(must(hex.DecodeString(v.File)), file), nil)
		if mark := hex.EncodeToString(markOf(must(protodesc.NewFile(file, nil)).Messages().ByName("Product"))); mark != v.Mark {
			t.Errorf("%s: got %s, want %s", v.Change, mark, v.Mark)
		}
	}
}

func TestADeepRequestHasNoDigest(t *testing.T) {
	value := structpb.NewNullValue()
	for levels := 2; levels <= 2*maxDepth; levels += 2 {
		value = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{value}})
		_, ok := digest("a", value.ProtoReflect(), nil, nil)
		equal(t, ok, levels <= maxDepth)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

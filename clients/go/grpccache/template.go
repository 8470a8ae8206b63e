package grpccache

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"cacheservice/internal/spelling"
)

const maxTags = 16

// path leads from a request to one of its fields, or to a field of a message within it.
type path []protoreflect.FieldDescriptor

func parsePath(owner protoreflect.MessageDescriptor, text string) (p path, err error) {
	for name := range strings.SplitSeq(text, ".") {
		if owner == nil || owner.IsMapEntry() {
			return nil, fmt.Errorf("%s has no fields", p[len(p)-1].Name())
		}
		field := owner.Fields().ByName(protoreflect.Name(name))
		if field == nil {
			return nil, fmt.Errorf("%s has no field %q", owner.Name(), name)
		}
		p, owner = append(p, field), field.Message()
	}
	return p, nil
}

// inKey spells a scalar field. Requests that a handler can tell apart differ in that text.
func (p path) inKey(request protoreflect.Message) string {
	value := protoreflect.ValueOfMessage(request)
	for _, field := range p {
		if isSet := !field.HasPresence() || value.Message().Has(field); !isSet && field.Message() != nil {
			return "None(" + string(field.Name()) + ")"
		} else if !isSet {
			return "None"
		}
		value = value.Message().Get(field)
	}
	text, _ := spelling.InKey(value.Interface()) // It knows all scalars of protobuf.
	return text
}

// inTag spells a scalar field, or its default value if it is not set.
func (p path) inTag(request protoreflect.Message) string {
	value := protoreflect.ValueOfMessage(request)
	for _, field := range p {
		value = value.Message().Get(field)
	}
	text, _ := spelling.InTag(value.Interface())
	return text
}

// template is that of a key or a tag, over the fields of a request.
type template struct {
	spelling.Template
	text  string
	paths []path // Nil for {*}.
}

func parseTemplate(request protoreflect.MessageDescriptor, text string) (*template, error) {
	parsed, err := spelling.Parse(text)
	if err != nil {
		return nil, err
	}
	t := &template{parsed, text, make([]path, len(parsed.Names))}
	for i, name := range t.Names {
		if name == "*" {
			continue
		}
		p, err := parsePath(request, name)
		if err != nil {
			return nil, fmt.Errorf("%q names an unknown field: %w", text, err)
		}
		if p[len(p)-1].Message() != nil || slices.ContainsFunc(p, protoreflect.FieldDescriptor.IsList) {
			return nil, fmt.Errorf("{%s} in %q is a message, a list or a map: name a field with a single value, or put {*} into the key", name, text)
		}
		t.paths[i] = p
	}
	return t, nil
}

func parseKey(request protoreflect.MessageDescriptor, text string) (*template, error) {
	t, err := parseTemplate(request, text)
	if err == nil && strings.IndexByte(t.Literals[0], ':') < 1 {
		return nil, fmt.Errorf(`the key %q must begin with a literal namespace and a colon, as in "product:{id}"`, text)
	}
	return t, err
}

func parseTags(request protoreflect.MessageDescriptor, texts []string) (tags []*template, err error) {
	if len(texts) > maxTags {
		return nil, fmt.Errorf("`tags` may have at most %d elements, not %d", maxTags, len(texts))
	}
	for _, text := range texts {
		t, err := parseTemplate(request, text)
		switch {
		case err != nil:
			return nil, err
		case t.Literals[0] == "":
			return nil, fmt.Errorf(`the tag %q must begin with literal text, as in "product:{id}"`, text)
		case t.HasDigest:
			return nil, fmt.Errorf("the tag %q has {*}, which only a key may have: name fields instead", text)
		}
		tags = append(tags, t)
	}
	return tags, nil
}

// key returns a request's key, which may still be too long.
func (t *template) key(request protoreflect.Message, digest string) string {
	texts := make([]string, len(t.paths))
	for i, p := range t.paths {
		if texts[i] = digest; p != nil {
			texts[i] = p.inKey(request)
		}
	}
	return t.Key(texts)
}

// tagsOf returns a request's distinct tags.
func tagsOf(templates []*template, request protoreflect.Message) (tags []string) {
	for _, t := range templates {
		texts := make([]string, len(t.paths))
		for i, p := range t.paths {
			texts[i] = p.inTag(request)
		}
		if tag := t.Tag(texts); !slices.Contains(tags, tag) {
			tags = append(tags, tag)
		}
	}
	return tags
}

func (t *template) namespace() string {
	namespace, _, _ := strings.Cut(t.Literals[0], ":")
	return namespace
}

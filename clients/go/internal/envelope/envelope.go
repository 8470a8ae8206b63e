// Package envelope compresses values in the format that the clients of all languages share.
package envelope

import (
	"bytes"
	"compress/zlib"
	"errors"
	"io"
	"slices"
	"sync"
)

const maxBytes = 64 << 20 // Of a value before compression.

var (
	compressed = []byte("\xc1CSz") // A zlib stream (RFC 1950) follows.
	unchanged  = []byte("\xc1CS=") // A value follows that itself starts with a marker.
	writers    = sync.Pool{New: func() any {
		writer, _ := zlib.NewWriterLevel(nil, zlib.BestSpeed) // The level is valid.
		return writer
	}}
)

// Wrap returns the bytes to store. Data of more than above bytes is compressed if that makes it smaller.
func Wrap(data []byte, above int) []byte {
	if above < len(data) && len(data) <= maxBytes {
		buffer := bytes.NewBuffer(slices.Clone(compressed))
		writer := writers.Get().(*zlib.Writer)
		defer writers.Put(writer)
		writer.Reset(buffer)
		if _, err := writer.Write(data); err == nil && writer.Close() == nil && buffer.Len() < len(data) {
			return buffer.Bytes()
		}
	}
	if HasMarker(data) {
		return slices.Concat(unchanged, data)
	}
	return data
}

// HasMarker reports whether the data starts with a marker. Without one, stored bytes are the value itself.
func HasMarker[T string | []byte](data T) bool {
	start := data[:min(len(data), len(compressed))]
	return string(start) == string(compressed) || string(start) == string(unchanged)
}

// Unwrap reverses Wrap. It fails for bytes that Wrap cannot have produced.
func Unwrap(stored []byte) ([]byte, error) {
	stream, isCompressed := bytes.CutPrefix(stored, compressed)
	if !isCompressed {
		return bytes.TrimPrefix(stored, unchanged), nil
	}
	source := bytes.NewReader(stream)
	reader, err := zlib.NewReader(source)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(reader, maxBytes+1))
	switch {
	case err != nil:
		return nil, err
	case len(data) > maxBytes:
		return nil, errors.New("more than 64 MiB when decompressed")
	case source.Len() > 0:
		return nil, errors.New("bytes after the end of the zlib stream")
	}
	return data, nil
}

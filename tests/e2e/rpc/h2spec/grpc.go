// Makes gRPC calls of h2spec's requests, whose methods, headers and bodies no option can change.
//
// build.py adds this file to h2spec's package spec, where these methods replace those of the same names.
// The cases, and what they expect, stay as they are.

package spec

import (
	"encoding/binary"
	"slices"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// message returns a gRPC message whose field 1 is "h2spec": a key for Get, and a prefix for Watch.
// An unknown field fills it up to size bytes, for the cases about the size of frames.
func message(size int) []byte {
	fields := []byte("\x0a\x06h2spec")
	if fill := size - 5 - len(fields) - 4; fill >= 0 {
		// The length takes three bytes, however small it is.
		fields = append(fields, 15<<3|2, byte(fill)|0x80, byte(fill>>7)|0x80, byte(fill>>14))
		fields = append(fields, make([]byte, fill)...)
	}
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(fields))), fields...)
}

// EncodeHeaders adds gRPC's content type to a request. It comes last, so that no case about pseudo-headers
// passes merely because they follow another header.
func (conn *Conn) EncodeHeaders(headers []hpack.HeaderField) []byte {
	if slices.ContainsFunc(headers, hpack.HeaderField.IsPseudo) {
		headers = append(slices.Clone(headers), HeaderField("content-type", "application/grpc"))
	}
	return conn.plainEncodeHeaders(headers)
}

// WriteHeaders gives a message to a request that would have no body, unless the case is about CONTINUATION
// or about the stream's number: the message itself might cause the error that such a case expects.
func (conn *Conn) WriteHeaders(p http2.HeadersFrameParam) error {
	conn.hasContinued = conn.hasContinued || !p.EndHeaders
	isNew := p.StreamID > conn.lastStream && p.StreamID%2 == 1
	conn.lastStream = max(conn.lastStream, p.StreamID)
	if !p.EndStream || !isNew || conn.hasContinued {
		return conn.plainWriteHeaders(p)
	}
	p.EndStream = false
	if err := conn.plainWriteHeaders(p); err != nil {
		return err
	}
	return conn.WriteData(p.StreamID, true, nil)
}

// WriteData sends a message in place of the data.
func (conn *Conn) WriteData(streamID uint32, endStream bool, data []byte) error {
	return conn.plainWriteData(streamID, endStream, message(len(data)))
}

// WriteDataPadded does the same with padding.
func (conn *Conn) WriteDataPadded(streamID uint32, endStream bool, data, pad []byte) error {
	return conn.plainWriteDataPadded(streamID, endStream, message(len(data)), pad)
}

package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.MessageLite;
import com.google.protobuf.Parser;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.util.Arrays;

/** Converts values to bytes and back. It never gets null, and is called from any thread. */
public interface ValueCodec<T> {
  byte[] encode(T value) throws Exception;

  /** An exception means that the entry is undecodable, so that a load replaces it. */
  T decode(byte[] bytes) throws Exception;

  /** A function that may fail. */
  interface Conversion<A, B> {
    B apply(A value) throws Exception;
  }

  /** With Jackson: {@code ValueCodec.of(mapper::writeValueAsBytes, bytes -> mapper.readValue(bytes, User.class))}. */
  static <T> ValueCodec<T> of(Conversion<T, byte[]> encode, Conversion<byte[], T> decode) {
    return new ValueCodec<>() {
      @Override public byte[] encode(T value) throws Exception { return encode.apply(value); }
      @Override public T decode(byte[] bytes) throws Exception { return decode.apply(bytes); }
    };
  }

  static ValueCodec<byte[]> bytes() { return of(value -> value, bytes -> bytes); }

  /** UTF-8. What it cannot express is an error, and is not replaced. */
  static ValueCodec<String> text() {
    return of(text -> {
      var buffer = UTF_8.newEncoder().encode(CharBuffer.wrap(text));
      return Arrays.copyOf(buffer.array(), buffer.limit());
    }, bytes -> UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString());
  }

  static <T extends MessageLite> ValueCodec<T> protobuf(Parser<T> parser) { return of(MessageLite::toByteArray, parser::parseFrom); }
}

package cacheservice;

import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.v1.GetOutcome;
import com.google.protobuf.ByteString;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.util.zip.DataFormatException;
import java.util.zip.DeflaterOutputStream;
import java.util.zip.Inflater;

/** The stored form of values, as under "Values" in clients/conformance/PROTOCOL.md. */
final class Values {
  private static final ByteString COMPRESSED = ByteString.fromHex("C143537A"), UNCHANGED = ByteString.fromHex("C143533D");
  private static final int MAX_BYTES = 64 << 20;

  private Values() {}

  static ByteString wrap(byte[] bytes, int compressAbove) throws IOException {
    if (bytes.length > compressAbove && bytes.length <= MAX_BYTES) {
      var output = ByteString.newOutput();
      COMPRESSED.writeTo(output);
      try (var deflater = new DeflaterOutputStream(output)) {
        deflater.write(bytes);
      }
      if (output.size() < bytes.length) return output.toByteString();
    }
    var plain = ByteString.copyFrom(bytes);
    boolean isAmbiguous = plain.startsWith(COMPRESSED) || plain.startsWith(UNCHANGED) || plain.equals(Reservation.PLACEHOLDER);
    return isAmbiguous ? UNCHANGED.concat(plain) : plain;
  }

  static byte[] unwrap(ByteString stored) throws DataFormatException {
    if (!stored.startsWith(COMPRESSED)) return stored.substring(stored.startsWith(UNCHANGED) ? 4 : 0).toByteArray();
    var inflater = new Inflater();
    try {
      inflater.setInput(stored.substring(4).asReadOnlyByteBuffer());
      var output = new ByteArrayOutputStream();
      var buffer = new byte[8_192];
      for (int size; output.size() <= MAX_BYTES && (size = inflater.inflate(buffer)) > 0; ) output.write(buffer, 0, size);
      if (inflater.finished() && inflater.getRemaining() == 0 && output.size() <= MAX_BYTES) return output.toByteArray();
      throw new DataFormatException("not exactly one zlib stream of at most 64 MiB");
    } finally {
      inflater.end();
    }
  }

  /** Returns null for a miss. */
  static <T> Cached<T> decode(String key, GetOutcome outcome, ByteString stored, ValueCodec<T> codec) {
    if (outcome == GetOutcome.GET_OUTCOME_ABSENT) return new Cached<>(null, false);
    if (outcome != GetOutcome.GET_OUTCOME_HIT && outcome != GetOutcome.GET_OUTCOME_STALE) return null;
    if (stored.equals(Reservation.PLACEHOLDER)) return null;
    try {
      return new Cached<>(codec.decode(unwrap(stored)), outcome == GetOutcome.GET_OUTCOME_STALE);
    } catch (Exception | LinkageError error) {
      throw (UndecodableValue) new UndecodableValue("the value of " + Log.quoted(key) + " cannot be decoded: " + error).initCause(error);
    }
  }

  /** Returns null for an undecodable value too. */
  static <T> Cached<T> decodeOrMiss(String key, GetOutcome outcome, ByteString stored, ValueCodec<T> codec) {
    try {
      return decode(key, outcome, stored, codec);
    } catch (UndecodableValue error) {
      Log.warn("undecodable", error.getMessage());
      return null;
    }
  }
}

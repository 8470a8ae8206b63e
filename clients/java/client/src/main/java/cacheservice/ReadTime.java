package cacheservice;

import com.google.protobuf.ByteString;
import java.nio.ByteBuffer;

/**
 * The earliest moment whose rows a value may show, as after a snapshot or in an ORM's session. See
 * "Reads that are older than the lease" in clients/conformance/PROTOCOL.md.
 *
 * @param nanos a reading of {@link System#nanoTime}
 */
public record ReadTime(long nanos) {
  private static final long MAX_AGE_MS = 0xFFFF_FFFFL;

  /** Returns the present moment. */
  public static ReadTime now() {
    return new ReadTime(System.nanoTime());
  }

  /** Returns the earlier one. Null stands for reads that see the latest commits. */
  public static ReadTime earlier(ReadTime one, ReadTime other) {
    return one == null || other != null && other.nanos - one.nanos < 0 ? other : one;
  }

  /** Returns the token with the age that these reads had when it arrived, if they had any. */
  ByteString appendAge(ByteString token, long arrivedAt) {
    long ageMs = Math.min(Math.ceilDiv(arrivedAt - nanos, Nodes.MS), MAX_AGE_MS);
    if (ageMs <= 0) {
      return token;
    }
    return token.concat(ByteString.copyFrom(ByteBuffer.allocate(4).putInt((int) ageMs).array()));
  }
}

package cacheservice.near;

import cacheservice.near.Clocks.Moment;
import cacheservice.v1.GetOutcome;
import com.google.protobuf.ByteString;

/** The result of a read, which may be served until it ends or is dropped, and only while its lease lasts. */
public final class Copy {
  /** About what a copy takes besides its key and value, with its places in the tables. */
  private static final int OVERHEAD_BYTES = 300;
  /** From so many reads, a copy has saved more messages than its recall costs. */
  private static final int PAYING_READS = 3;

  /** @param value null if the codec's values are not immutable, so that each caller decodes its own */
  public record Decoded(Object codec, Object value) {}

  final String key;
  final Lease lease;
  final Moment end;
  private final GetOutcome outcome;
  private final ByteString stored;
  private final Copies owner;
  private final Uses.Count uses;
  volatile boolean isDropped;
  volatile Decoded decoded;
  /** Guarded by the lock of the copies. */
  long size;
  /** These two only steer decisions, so they may lose a race. */
  boolean wasUsed;
  private int reads;

  Copy(Copies owner, String key, GetOutcome outcome, ByteString stored, Lease lease, Moment end) {
    this.owner = owner;
    this.key = key;
    this.outcome = outcome;
    this.stored = stored;
    this.lease = lease;
    this.end = end;
    uses = new Uses.Count(key, isMissing());
    size = OVERHEAD_BYTES + 2L * key.length() + stored.size();
  }

  /** HIT, ABSENT or MISS. */
  public GetOutcome outcome() { return outcome; }

  public ByteString stored() { return stored; }

  /** Null until {@link #keep} has been called. */
  public Decoded decoded() { return decoded; }

  /** Keeps what the first codec has made of the value, and counts so many more bytes. */
  public void keep(Decoded decoded, long bytes) { owner.keepDecoded(this, decoded, bytes); }

  /** Counts a read that this copy has served. */
  public void served() {
    if (!wasUsed) wasUsed = true;
    if (reads < PAYING_READS) reads++;
    if (lease.stream.uses.count(uses)) owner.hits.increment();
  }

  boolean isMissing() { return outcome == GetOutcome.GET_OUTCOME_MISS; }

  boolean hasPaid() { return reads >= PAYING_READS; }

  Copies owner() { return owner; }
}

package cacheservice.near;

import static cacheservice.near.Clocks.MS;

import cacheservice.near.Clocks.Moment;

/** The right to serve one stream's exact copies, or its others. Only the stream changes it, under its lock. */
final class Lease {
  private static final long PAUSE = 100 * MS;

  /** Hits read them without a lock, so they are replaced as a whole. */
  static final class Terms {
    final Moment end;
    final long renewAt;
    volatile boolean isRenewed;

    Terms(Moment askedAt, long ms) {
      end = askedAt.after(ms);
      renewAt = askedAt.nanos() + ms * MS * 6 / 10;
    }
  }

  final HoldStream stream;
  /** Null if there has been none, or it was ended early. */
  volatile Terms terms;
  /** The node has refused it, and is not asked again before this. */
  volatile long pausedUntil;

  Lease(HoldStream stream, long now) {
    this.stream = stream;
    pausedUntil = now;
  }

  void extend(Moment askedAt, int ms, long now) {
    if (ms > 0) terms = new Terms(askedAt, ms);
    else pausedUntil = now + PAUSE;
  }
}

package cacheservice.near;

/** A time ends when either clock says so, because the monotonic one may stand while the machine is suspended. */
class Clocks {
  static final long MS = 1_000_000;

  record Moment(long nanos, long wallMs) {
    /** The end of a time that a node has granted at this moment. 2 % are given up, because its clock may run faster. */
    Moment after(long grantedMs) { return new Moment(nanos + grantedMs * (MS / 100 * 98), wallMs + grantedMs * 98 / 100); }

    boolean isAhead(long nowNanos, long nowWallMs) { return nowNanos - nanos < 0 && nowWallMs < wallMs; }
  }

  long nanos() { return System.nanoTime(); }

  long wallMs() { return System.currentTimeMillis(); }

  Moment now() { return new Moment(nanos(), wallMs()); }

  boolean isAhead(Moment end) { return end.isAhead(nanos(), wallMs()); }
}

package cacheservice.spring.reads;

import cacheservice.ReadTime;
import cacheservice.spring.reads.Effect.Write;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Supplier;

/** What one transaction of a watched connection has done so far. */
final class JdbcTransaction {
  /** Further ones count as unknown tables. */
  private static final int MAX_TABLES = 1_000;

  /** A point in the transaction, by the numbers of its writes and of what may have undone some. */
  record Mark(long writes, long setbacks) {
    boolean isBefore(Mark other) {
      return writes < other.writes || setbacks < other.setbacks;
    }
  }

  /** The numbers of a table's first and last write, counted from 1. */
  private record Span(long first, long last) {}

  private enum State {
    OPEN,
    COMMITTED,
    LOST
  }

  private final Supplier<Isolation> ofConnection;
  private final Map<Write, Span> tables = new HashMap<>();
  private Isolation stated = Isolation.LATEST;
  private State state = State.OPEN;
  private ReadTime began;
  private long writes;
  private long setbacks;
  private boolean hasFailedLast;

  JdbcTransaction(Supplier<Isolation> ofConnection) {
    this.ofConnection = ofConnection;
  }

  /** Call it before each statement, since the first may take a snapshot. */
  synchronized void reads(ReadTime time) {
    began = ReadTime.earlier(began, time);
  }

  synchronized void writes(Write write) {
    writes++;
    var table = tables.size() < MAX_TABLES || tables.containsKey(write) ? write : Write.ANY_TABLE;
    tables.merge(table, new Span(writes, writes), (old, _) -> new Span(old.first(), writes));
  }

  synchronized void isolate(Isolation level) {
    stated = stated.orWorse(level);
  }

  /** After a failure, MySQL may have rolled back, and PostgreSQL will not commit. */
  synchronized void statementEnded(boolean hasFailed) {
    hasFailedLast = hasFailed;
    if (hasFailed) {
      setBack();
    }
  }

  synchronized void rolledBackToSavepoint() {
    hasFailedLast = false;
    setBack();
  }

  synchronized void end(boolean commits) {
    state = commits && !hasFailedLast ? State.COMMITTED : State.LOST;
    if (state == State.LOST) {
      setBack();
    }
  }

  private void setBack() {
    setbacks++;
    if (writes > 0) {
      UncommittedRows.note();
    }
  }

  /** It may wait for the pool's default, and so holds no lock meanwhile. */
  Isolation isolation() {
    var level = ofConnection.get();
    synchronized (this) {
      return level.orWorse(stated);
    }
  }

  /** Returns the worst level that was set for it, or else the best one. */
  synchronized Isolation stated() {
    return stated;
  }

  /** Returns null before the first statement. */
  synchronized ReadTime began() {
    return began;
  }

  synchronized Mark mark() {
    return new Mark(writes, setbacks);
  }

  synchronized boolean isOpen() {
    return state == State.OPEN;
  }

  /** Whether nothing that was written before the mark has been undone. */
  synchronized boolean keeps(Mark mark) {
    return state != State.LOST && setbacks == mark.setbacks();
  }

  /** Whether the tables were committed as queries between the two marks have seen them. */
  synchronized boolean hasCommitted(Mark start, Mark end) {
    if (state != State.COMMITTED || !keeps(start)) {
      return false;
    }
    for (var table : tables.entrySet()) {
      Span span = table.getValue();
      // An unknown table may be any of those that were written before it or after it.
      boolean isUnknown = table.getKey().equals(Write.ANY_TABLE);
      boolean isSeen = span.first() <= end.writes();
      long last = isUnknown && isSeen ? writes : span.last();
      long first = isUnknown ? 1 : span.first();
      if (first <= end.writes() && last > Math.max(first, start.writes())) {
        return false;
      }
    }
    return true;
  }
}

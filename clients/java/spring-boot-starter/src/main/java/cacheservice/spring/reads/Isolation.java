package cacheservice.spring.reads;

import java.sql.Connection;

/** Which rows a query sees, from the best case to the worst. */
enum Isolation {
  LATEST,
  /** Those that were committed when its transaction began to read. It stands for unknown levels. */
  SNAPSHOT,
  UNCOMMITTED;

  /** Takes a constant of {@link Connection}, which Spring's levels equal. */
  static Isolation of(int level) {
    return switch (level) {
      case Connection.TRANSACTION_READ_COMMITTED -> LATEST;
      case Connection.TRANSACTION_READ_UNCOMMITTED -> UNCOMMITTED;
      default -> SNAPSHOT;
    };
  }

  Isolation orWorse(Isolation other) {
    return compareTo(other) >= 0 ? this : other;
  }
}

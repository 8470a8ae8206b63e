package cacheservice.spring.reads;

import io.r2dbc.spi.IsolationLevel;
import org.springframework.r2dbc.connection.ConnectionHolder;
import org.springframework.transaction.reactive.TransactionContext;
import org.springframework.transaction.support.ResourceHolder;

/** The resources of a reactive transaction, whose statements are not seen. */
final class ReactiveResources {
  private ReactiveResources() {}

  static void describe(TransactionContext context, Reads reads) {
    reads.restrict(context.isCurrentTransactionReadOnly() ? Sharing.AT_ONCE : Sharing.AT_COMMIT);
    Integer declared = context.getCurrentTransactionIsolationLevel();
    var holders =
        context.getResources().values().stream().filter(ResourceHolder.class::isInstance).toList();
    for (Object holder : holders) {
      var isolation =
          declared != null
              ? Isolation.of(declared)
              : Libraries.R2DBC ? R2dbc.isolationOf(holder) : Isolation.SNAPSHOT;
      reads.readIn(isolation, TransactionStarts.ofReactive(holder));
    }
    if (holders.isEmpty()) {
      var isolation = declared == null ? Isolation.SNAPSHOT : Isolation.of(declared);
      reads.readIn(isolation, TransactionStarts.ofProcess());
    }
  }

  /** A class of its own, because R2DBC may be absent. */
  private static final class R2dbc {
    /** Drivers answer this themselves. */
    static Isolation isolationOf(Object resource) {
      var level =
          resource instanceof ConnectionHolder holder
              ? holder.getConnection().getTransactionIsolationLevel()
              : null;
      if (level == IsolationLevel.READ_UNCOMMITTED) {
        return Isolation.UNCOMMITTED;
      }
      return level == IsolationLevel.READ_COMMITTED ? Isolation.LATEST : Isolation.SNAPSHOT;
    }
  }
}

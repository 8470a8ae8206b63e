package cacheservice.spring.reads;

import static org.springframework.transaction.support.TransactionSynchronizationManager.getCurrentTransactionIsolationLevel;
import static org.springframework.transaction.support.TransactionSynchronizationManager.getResourceMap;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isActualTransactionActive;
import static org.springframework.transaction.support.TransactionSynchronizationManager.isCurrentTransactionReadOnly;

import java.sql.SQLException;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.regex.Pattern;
import org.apache.commons.logging.LogFactory;
import org.mybatis.spring.SqlSessionHolder;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.ResourceHolder;

/** The connections and sessions that Spring has bound to this thread, around one method. */
final class ThreadResources {
  /** Those of message brokers, and MyBatis's, which writes through a connection before a query. */
  private static final Pattern HOLDERS_WITHOUT_ROWS =
      Pattern.compile("(Kafka|Jms|Rabbit|Pulsar)ResourceHolder|SqlSessionHolder");

  /** By their holders. Null if there is no method to follow. */
  private final Map<Object, SessionReads> sessions;

  private int databases;
  private boolean hasUnseenWrites;

  private ThreadResources(Map<Object, SessionReads> sessions) {
    this.sessions = sessions;
  }

  static ThreadResources withoutMethod() {
    return new ThreadResources(null);
  }

  static ThreadResources beforeMethod(Object[] arguments) {
    var sessions = new IdentityHashMap<Object, SessionReads>(2);
    for (Object resource : getResourceMap().values().toArray()) {
      try {
        if (Libraries.MYBATIS && resource instanceof SqlSessionHolder holder) {
          // It returns the objects of earlier queries, and cannot tell if they were changed.
          holder.getSqlSession().clearCache();
        } else if (Libraries.HIBERNATE && resource instanceof EntityManagerHolder holder) {
          sessions.put(holder, SessionReads.follow(holder, arguments));
        }
      } catch (RuntimeException | LinkageError error) {
        log(error); // A session that is not followed counts as used.
      }
    }
    return new ThreadResources(sessions);
  }

  void describe(Reads reads) {
    Isolation declared =
        getCurrentTransactionIsolationLevel() instanceof Integer level ? Isolation.of(level) : null;
    for (var resource : new HashMap<>(getResourceMap()).entrySet()) {
      try {
        describe(resource.getKey(), resource.getValue(), declared, reads);
      } catch (SQLException | RuntimeException | LinkageError error) {
        log(error);
        reads.restrict(Sharing.NEVER);
      }
    }
    if (sessions != null) {
      sessions.values().stream().filter(each -> each != null).forEach(SessionReads::close);
    }
    if (databases == 0 && isActualTransactionActive()) {
      addUnseen(declared, reads);
    }
    if (declared == Isolation.UNCOMMITTED) {
      reads.readIn(declared, null);
    }
    if (hasUnseenWrites && databases > 1) {
      // One of them may belong to an enclosing transaction, which ends after this one.
      reads.restrict(Sharing.NEVER);
    } else if (hasUnseenWrites && !isCurrentTransactionReadOnly()) {
      reads.restrict(Sharing.AT_COMMIT);
    }
  }

  private void describe(Object key, Object resource, Isolation declared, Reads reads)
      throws SQLException {
    if (!(resource instanceof ResourceHolder)
        || HOLDERS_WITHOUT_ROWS.matcher(resource.getClass().getSimpleName()).matches()) {
      return;
    }
    if (Libraries.JPA && resource instanceof EntityManagerHolder holder) {
      var session = Libraries.HIBERNATE ? sessionOf(holder) : null;
      if (session != null) {
        session.describe(reads);
      }
      hasUnseenWrites |= isActualTransactionActive() && (session == null || session.isJta());
    } else if (Libraries.JDBC && resource instanceof ConnectionHolder holder) {
      switch (BoundConnection.of(key, holder)) {
        case BoundConnection.Idle _ -> databases++;
        case BoundConnection.AutoCommitting(var isolation) -> reads.readIn(isolation, null);
        case BoundConnection.Watched(var transaction) -> {
          databases++;
          reads.join(transaction);
        }
        case BoundConnection.Unwatched(var isolation) -> {
          databases++;
          addUnseen(declared == null ? isolation : declared, reads);
        }
      }
    } else if (isActualTransactionActive()) {
      databases++;
      addUnseen(declared, reads);
    }
  }

  private SessionReads sessionOf(EntityManagerHolder holder) {
    var followed = sessions == null ? null : sessions.get(holder);
    return followed != null ? followed : SessionReads.unfollowed(holder);
  }

  private void addUnseen(Isolation isolation, Reads reads) {
    hasUnseenWrites = true;
    reads.readIn(isolation == null ? Isolation.SNAPSHOT : isolation, TransactionStarts.ofThread());
  }

  private static void log(Throwable error) {
    LogFactory.getLog(ThreadResources.class).debug("a resource could not be examined", error);
  }
}

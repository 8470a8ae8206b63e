package cacheservice.spring;

import static cacheservice.spring.UncommittedWrites.HIBERNATE;
import static cacheservice.spring.UncommittedWrites.JDBC;
import static cacheservice.spring.UncommittedWrites.JPA;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.function.Predicate;
import org.apache.commons.logging.LogFactory;
import org.hibernate.Session;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Finds out whether a method that starts now may read a row as it was earlier, from its transaction's snapshot or from
 * Hibernate's session. The row's key may have been evicted since then, which no lease or reservation would notice.
 */
final class OldReads {
  /** JDBC cannot tell whether a statement has begun the transaction, and so taken its snapshot, but these drivers can. */
  private record Driver(Class<?> type, List<String> getters, Predicate<Object> hasBegun) {
    Driver(String name, List<String> getters, Predicate<Object> hasBegun) {
      this(ClassUtils.isPresent(name, LOADER) ? ClassUtils.resolveClassName(name, LOADER) : null, getters, hasBegun);
    }
  }

  private static final ClassLoader LOADER = OldReads.class.getClassLoader();
  private static final int SERVER_STATUS_IN_TRANS = 1;
  private static final List<Driver> DRIVERS =
      List.of(
          new Driver("org.postgresql.core.BaseConnection", List.of("getTransactionState"), state -> !state.toString().equals("IDLE")),
          new Driver("org.mariadb.jdbc.Connection", List.of("getContext", "getServerStatus"), flags -> ((int) flags & SERVER_STATUS_IN_TRANS) != 0),
          new Driver("com.mysql.cj.jdbc.JdbcConnection", List.of("getSession", "getServerSession", "inTransactionOnServer"), Boolean.TRUE::equals));

  private OldReads() {}

  /** Call it before the method. A session may be open without a transaction, as with {@code spring.jpa.open-in-view}. */
  static boolean inThread() {
    try {
      for (Object resource : TransactionSynchronizationManager.getResourceMap().values().toArray()) {
        if (JPA && HIBERNATE && resource instanceof EntityManagerHolder holder && Sessions.hasEntities(holder)) return true;
        if (JDBC && resource instanceof ConnectionHolder holder && hasSnapshot(holder.getConnection())) return true;
      }
      return false;
    } catch (SQLException | RuntimeException error) {
      LogFactory.getLog(OldReads.class).debug("the transaction could not be asked what it reads", error);
      return true;
    }
  }

  /** The levels that drivers add for snapshots have higher numbers too. */
  private static boolean hasSnapshot(Connection connection) throws SQLException {
    return !connection.getAutoCommit() && hasBegun(connection) && connection.getTransactionIsolation() > Connection.TRANSACTION_READ_COMMITTED;
  }

  private static boolean hasBegun(Connection connection) throws SQLException {
    for (Driver driver : DRIVERS) {
      if (driver.type() == null || !connection.isWrapperFor(driver.type())) continue;
      Object state = connection.unwrap(driver.type());
      try {
        for (String getter : driver.getters()) state = state.getClass().getMethod(getter).invoke(state);
      } catch (ReflectiveOperationException ofAnotherVersion) {
        return true;
      }
      return driver.hasBegun().test(state);
    }
    return true;
  }

  /** A class of its own, because Hibernate may be absent. */
  private static final class Sessions {
    /** A session does not read the rows again whose entities it has. */
    static boolean hasEntities(EntityManagerHolder holder) {
      return holder.getEntityManager().getDelegate() instanceof Session session && session.getStatistics().getEntityCount() > 0;
    }
  }
}

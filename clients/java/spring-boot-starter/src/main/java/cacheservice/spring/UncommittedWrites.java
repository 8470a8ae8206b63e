package cacheservice.spring;

import cacheservice.spring.Transaction.Writes;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;
import org.apache.commons.logging.LogFactory;
import org.hibernate.Session;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.ResourceHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Finds out whether a query in this thread's transaction can see changes that are not committed. */
final class UncommittedWrites {
  static final String IS_POSTGRES =
      "SELECT version() LIKE 'PostgreSQL %' AND version() NOT LIKE 'PostgreSQL 9.%' AND version() NOT LIKE 'PostgreSQL 8.%'"
          + " AND version() NOT LIKE '%-YB-%'";
  static final String POSTGRES_HAS_WRITTEN = "SELECT txid_current_if_assigned() IS NOT NULL";
  static final boolean JDBC = isPresent("org.springframework.jdbc.datasource.ConnectionHolder");
  static final boolean JPA =
      isPresent("org.springframework.orm.jpa.EntityManagerHolder") && isPresent("jakarta.persistence.EntityManager");
  static final boolean HIBERNATE = isPresent("org.hibernate.Session");
  /** Those of message brokers, and MyBatis's, which writes through a connection before each query. */
  private static final Pattern HOLDERS_WITHOUT_ROWS = Pattern.compile("(Kafka|Jms|Rabbit|Pulsar)ResourceHolder|SqlSessionHolder");
  /** For each product and version, the query that says whether a transaction has written, or an empty string. */
  private static final Map<String, String> QUERIES = new ConcurrentHashMap<>();

  private UncommittedWrites() {}

  private static boolean isPresent(String name) {
    return ClassUtils.isPresent(name, UncommittedWrites.class.getClassLoader());
  }

  static Writes ofThread() {
    Writes worst = Writes.NONE;
    int databases = 0;
    for (Object resource : TransactionSynchronizationManager.getResourceMap().values().toArray()) {
      if (!(resource instanceof ResourceHolder) || HOLDERS_WITHOUT_ROWS.matcher(resource.getClass().getSimpleName()).matches()) continue;
      try {
        if (JPA && resource instanceof EntityManagerHolder holder) {
          worst = worse(worst, HIBERNATE ? Sessions.writes(holder) : Writes.UNKNOWN);
        } else if (!(JDBC && resource instanceof ConnectionHolder holder)) {
          worst = worse(worst, Writes.UNKNOWN);
          databases++;
        } else if (!holder.getConnection().getAutoCommit()) {
          worst = worse(worst, writes(holder.getConnection()));
          databases++;
        }
      } catch (SQLException | RuntimeException error) {
        LogFactory.getLog(UncommittedWrites.class).debug("the transaction could not be asked whether it has written", error);
        return Writes.FAILED;
      }
    }
    Integer isolation = TransactionSynchronizationManager.getCurrentTransactionIsolationLevel();
    if (isolation != null && isolation == TransactionDefinition.ISOLATION_READ_UNCOMMITTED) return worse(worst, Writes.SOME);
    if (databases == 0) worst = worse(worst, Writes.UNKNOWN);
    if (worst != Writes.UNKNOWN) return worst;
    // One of several databases may belong to an enclosing transaction, which ends after this one.
    if (databases > 1) return Writes.SOME;
    return TransactionSynchronizationManager.isCurrentTransactionReadOnly() ? Writes.NONE : Writes.UNKNOWN;
  }

  private static Writes worse(Writes one, Writes other) {
    return one.compareTo(other) > 0 ? one : other;
  }

  private static Writes writes(Connection connection) throws SQLException {
    var database = connection.getMetaData();
    String product = database.getDatabaseProductName() + " " + database.getDatabaseProductVersion();
    String query = QUERIES.get(product);
    if (query == null) QUERIES.put(product, query = chooseQuery(connection));
    return query.isEmpty() ? Writes.UNKNOWN : holds(connection, query) ? Writes.SOME : Writes.NONE;
  }

  private static String chooseQuery(Connection connection) throws SQLException {
    var database = connection.getMetaData();
    if (database.getDatabaseProductName().equals("H2") && database.getDatabaseMajorVersion() >= 2) {
      return "SELECT CONTAINS_UNCOMMITTED FROM INFORMATION_SCHEMA.SESSIONS WHERE SESSION_ID = SESSION_ID()";
    }
    // Other databases use this name too. A query that they lack would abort the transaction, and YugabyteDB assigns no ids.
    boolean isPostgres = database.getDatabaseProductName().equals("PostgreSQL") && holds(connection, IS_POSTGRES);
    return isPostgres ? POSTGRES_HAS_WRITTEN : "";
  }

  private static boolean holds(Connection connection, String query) throws SQLException {
    try (var statement = connection.createStatement(); var rows = statement.executeQuery(query)) {
      return !rows.next() || rows.getBoolean(1);
    }
  }

  /** A class of its own, because Hibernate may be absent. */
  private static final class Sessions {
    /** A changed entity is returned from the session, even before the database has heard of the change. */
    static Writes writes(EntityManagerHolder holder) {
      if (!(holder.getEntityManager().getDelegate() instanceof Session session)) return Writes.UNKNOWN;
      return session.isDirty() ? Writes.SOME : Writes.NONE;
    }
  }
}

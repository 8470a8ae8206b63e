package cacheservice.spring.reads;

import cacheservice.spring.reads.SqlLexer.Dialect;
import com.google.common.collect.MapMaker;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientException;
import java.time.Duration;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import javax.sql.DataSource;
import org.apache.commons.logging.LogFactory;
import org.springframework.jdbc.datasource.SmartDataSource;
import org.springframework.util.ClassUtils;

/**
 * What the connections of one DataSource have in common. It is read in the background, on a
 * connection of our own, once the application has got one.
 */
final class Pool {
  private static final Map<DataSource, Pool> ALL = new MapMaker().weakKeys().makeMap();
  private static final Duration PATIENCE = Duration.ofSeconds(1);
  private static final Duration PAUSE = Duration.ofSeconds(10);
  private static final Class<?> SQLITE = classOrNull("org.sqlite.SQLiteConnection");

  /** {@code scopesSettings} says that SET TRANSACTION holds for one transaction only. */
  private record Defaults(Isolation isolation, Set<Dialect> dialects, boolean scopesSettings) {
    static final Defaults UNKNOWN =
        new Defaults(Isolation.SNAPSHOT, Set.of(Dialect.values()), false);
  }

  /** The levels that statements have set, by the driver's connection. They outlast its return. */
  private final Map<Connection, Isolation> sessions = new MapMaker().weakKeys().makeMap();

  private volatile Isolation ofAnySession = Isolation.LATEST;
  private volatile Defaults defaults;
  private Thread reader;
  private long readerStart;

  private Pool() {}

  static Pool of(DataSource source) {
    return ALL.computeIfAbsent(source, _ -> new Pool());
  }

  /** Begins to read the defaults unless they are known. The connection is the application's. */
  void learn(DataSource source, Connection borrowed) {
    if (defaults != null) {
      return;
    }
    if (ofSqlite(borrowed) instanceof Defaults known) {
      defaults = known;
      return;
    }
    synchronized (this) {
      if (mayHaveOneConnection(source)) {
        defaults = Defaults.UNKNOWN;
      } else if (reader == null || !reader.isAlive() && sinceStart().compareTo(PAUSE) > 0) {
        readerStart = System.nanoTime();
        reader = Thread.ofVirtual().name("cacheservice-isolation").start(() -> read(source));
      }
    }
  }

  /** Waits during the first second of the reading. Until that ends, the level may be the worst. */
  Isolation isolation() {
    if (defaults == null) {
      awaitReader();
    }
    return isolationSoFar();
  }

  Isolation isolationSoFar() {
    return defaults == null ? Isolation.UNCOMMITTED : defaults.isolation();
  }

  Set<Dialect> dialects() {
    return (defaults == null ? Defaults.UNKNOWN : defaults).dialects();
  }

  boolean scopesSettings() {
    return defaults != null && defaults.scopesSettings();
  }

  /** Returns the level that a statement has set for the session, or else the best one. */
  Isolation statedFor(Connection pooled) {
    var own = sessions.isEmpty() ? null : sessions.get(driversConnection(pooled));
    return own == null ? ofAnySession : own.orWorse(ofAnySession);
  }

  synchronized void state(Connection pooled, Isolation level) {
    var own = driversConnection(pooled);
    if (own == pooled) { // The session cannot be recognised when it is borrowed again.
      ofAnySession = ofAnySession.orWorse(level);
    } else {
      sessions.put(own, level);
    }
  }

  /**
   * Returns null for another database. In memory, each connection of SQLite has its own, so the
   * application must get the same one again. The driver knows its level without a statement.
   */
  private static Defaults ofSqlite(Connection borrowed) {
    try {
      if (SQLITE == null || !borrowed.isWrapperFor(SQLITE)) {
        return null;
      }
      var isolation = Isolation.of(borrowed.getTransactionIsolation());
      return new Defaults(isolation, Set.of(Dialect.STANDARD), false);
    } catch (SQLException | RuntimeException _) {
      return null;
    }
  }

  private static Class<?> classOrNull(String name) {
    try {
      return ClassUtils.forName(name, Pool.class.getClassLoader());
    } catch (ClassNotFoundException | LinkageError _) {
      return null;
    }
  }

  /** That would be the application's, whose transaction our reading would roll back. */
  private static boolean mayHaveOneConnection(DataSource source) {
    try {
      return source instanceof SmartDataSource || source.isWrapperFor(SmartDataSource.class);
    } catch (SQLException | RuntimeException _) {
      return false;
    }
  }

  private static Connection driversConnection(Connection pooled) {
    try {
      return pooled.unwrap(Connection.class) instanceof Connection own ? own : pooled;
    } catch (SQLException | RuntimeException _) {
      return pooled;
    }
  }

  private void awaitReader() {
    Thread awaited;
    Duration left;
    synchronized (this) {
      awaited = reader;
      left = PATIENCE.minus(sinceStart());
    }
    try {
      if (awaited != null) {
        awaited.join(left);
      }
    } catch (InterruptedException _) {
      Thread.currentThread().interrupt();
    }
  }

  private Duration sinceStart() {
    return Duration.ofNanos(System.nanoTime() - readerStart);
  }

  private void read(DataSource source) {
    try (var connection = source.getConnection()) {
      var product = connection.getMetaData().getDatabaseProductName().toLowerCase(Locale.ROOT);
      boolean isMysql = product.contains("mysql") || product.contains("mariadb");
      defaults =
          new Defaults(
              Isolation.of(connection.getTransactionIsolation()),
              Set.of(isMysql ? Dialect.MYSQL : Dialect.STANDARD),
              isMysql || product.contains("postgresql"));
      if (!connection.getAutoCommit()) {
        connection.rollback();
      }
    } catch (SQLException | RuntimeException error) {
      LogFactory.getLog(Pool.class).debug("the default isolation could not be read", error);
      if (defaults == null && !mayPass(error)) {
        defaults = Defaults.UNKNOWN;
      }
    }
  }

  private static boolean mayPass(Exception error) {
    return error instanceof SQLTransientException
        || error instanceof SQLException sql && String.valueOf(sql.getSQLState()).startsWith("08");
  }
}

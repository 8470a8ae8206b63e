package cacheservice.spring.reads;

import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;

/** What is known of a connection that Spring has bound to a thread. */
sealed interface BoundConnection {
  /** It has not been borrowed yet. */
  record Idle() implements BoundConnection {}

  /** It is not in a transaction. */
  record AutoCommitting(Isolation isolation) implements BoundConnection {}

  /** All statements of its transaction are seen. */
  record Watched(JdbcTransaction transaction) implements BoundConnection {}

  /** Only the default of its pool is known. */
  record Unwatched(Isolation isolation) implements BoundConnection {}

  static BoundConnection of(Object source, ConnectionHolder holder) throws SQLException {
    Connection connection = holder.getConnectionHandle() == null ? null : holder.getConnection();
    // Almost any call would make a lazy connection choose its pool.
    while (lazyHandlerOf(connection) instanceof Object handler) {
      connection = (Connection) Fields.get(handler, "target");
    }
    if (connection == null) {
      return new Idle();
    }
    if (ConnectionProxies.watcherOf(connection) instanceof WatchedConnection watched) {
      return watched.transaction() instanceof JdbcTransaction open
          ? new Watched(open)
          : new AutoCommitting(Isolation.LATEST); // Each of its statements tells its own level.
    }
    Isolation isolation = defaultOf(source, connection);
    return connection.getAutoCommit() ? new AutoCommitting(isolation) : new Unwatched(isolation);
  }

  private static Object lazyHandlerOf(Connection connection) {
    if (connection == null || !Proxy.isProxyClass(connection.getClass())) {
      return null;
    }
    Object handler = Proxy.getInvocationHandler(connection);
    boolean isLazy = handler.getClass().getEnclosingClass() == LazyConnectionDataSourceProxy.class;
    return isLazy && Fields.find(handler, "target") != null ? handler : null;
  }

  private static Isolation defaultOf(Object source, Connection borrowed) {
    return switch (source) {
      case DelegatingDataSource outer -> defaultOf(outer.getTargetDataSource(), borrowed);
      case DataSource own when !(own instanceof AbstractRoutingDataSource) -> {
        var pool = Pool.of(own);
        pool.learn(own, borrowed);
        yield pool.isolation();
      }
      case null, default -> Isolation.SNAPSHOT;
    };
  }
}

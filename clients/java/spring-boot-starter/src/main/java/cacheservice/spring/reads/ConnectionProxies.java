package cacheservice.spring.reads;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.Set;
import java.util.stream.Stream;
import net.ttddyy.dsproxy.ConnectionIdManager;
import net.ttddyy.dsproxy.ConnectionInfo;
import net.ttddyy.dsproxy.proxy.ProxyConfig;
import net.ttddyy.dsproxy.proxy.SimpleResultSetProxyLogicFactory;
import net.ttddyy.dsproxy.proxy.jdk.ConnectionInvocationHandler;
import net.ttddyy.dsproxy.proxy.jdk.JdkJdbcProxyFactory;
import org.springframework.util.ClassUtils;

/** Has datasource-proxy report the calls of a connection to its {@link WatchedConnection}. */
final class ConnectionProxies {
  /** An application may cast a connection to an interface of its driver. */
  private static final ClassValue<Class<?>[]> INTERFACES =
      new ClassValue<>() {
        @Override
        protected Class<?>[] computeValue(Class<?> type) {
          return Stream.concat(
                  Stream.of(Connection.class),
                  ClassUtils.getAllInterfacesForClassAsSet(type).stream())
              .filter(each -> Modifier.isPublic(each.getModifiers()) && !each.isSealed())
              .distinct()
              .toArray(Class<?>[]::new);
        }
      };

  private ConnectionProxies() {}

  static Connection watch(Connection target, Pool pool, SqlEffects effects) {
    var watched = new WatchedConnection(target, pool, effects);
    var config =
        ProxyConfig.Builder.create()
            .queryListener(watched)
            .methodListener(watched)
            .connectionIdManager(NoIds.INSTANCE)
            .jdbcProxyFactory(new Results(watched))
            .resultSetProxyLogicFactory(new SimpleResultSetProxyLogicFactory())
            .build();
    var library = new ConnectionInvocationHandler(target, new ConnectionInfo(), config);
    var type = target.getClass();
    return (Connection)
        Proxy.newProxyInstance(
            type.getClassLoader(), INTERFACES.get(type), new Handler(target, watched, library));
  }

  /** Returns null if the connection is not watched. It looks through the wrappers of others. */
  static WatchedConnection watcherOf(Connection connection) throws SQLException {
    return connection.isWrapperFor(WatchedConnection.class)
        ? connection.unwrap(WatchedConnection.class)
        : null;
  }

  /** Returns the pool's own connection for one of our proxies, and anything else as it is. */
  static Object targetOf(Object object) {
    return object != null
            && Proxy.isProxyClass(object.getClass())
            && Proxy.getInvocationHandler(object) instanceof Handler handler
        ? handler.target()
        : object;
  }

  private record Handler(Connection target, WatchedConnection watched, InvocationHandler library)
      implements InvocationHandler {
    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
      Object first = arguments == null ? null : arguments[0];
      return switch (method.getName()) {
        case "equals" -> target.equals(targetOf(first));
        case "isWrapperFor" ->
            first == WatchedConnection.class || (boolean) library.invoke(proxy, method, arguments);
        case "unwrap" ->
            first == WatchedConnection.class ? watched : library.invoke(proxy, method, arguments);
        default -> library.invoke(proxy, method, arguments);
      };
    }
  }

  /** A proxy would slow down each column of each row, so most results get none. */
  private static final class Results extends JdkJdbcProxyFactory {
    private final WatchedConnection watched;

    Results(WatchedConnection watched) {
      this.watched = watched;
    }

    @Override
    public ResultSet createResultSet(ResultSet result, ConnectionInfo info, ProxyConfig config) {
      return watched.follows(result) ? super.createResultSet(result, info, config) : result;
    }
  }

  /** The library's own manager keeps a synchronised set of the open connections. */
  private enum NoIds implements ConnectionIdManager {
    INSTANCE;

    @Override
    public String getId(Connection connection) {
      return "";
    }

    @Override
    public void addClosedId(String closedId) {}

    @Override
    public Set<String> getOpenConnectionIds() {
      return Set.of();
    }
  }
}

package cacheservice.spring.reads;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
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
              .filter(ConnectionProxies::canBeProxied)
              .distinct()
              .toArray(Class<?>[]::new);
        }
      };

  /** The same goes for a statement. Those of most pools have no such interface. */
  private static final ClassValue<List<Class<?>>> DRIVER_INTERFACES =
      new ClassValue<>() {
        @Override
        protected List<Class<?>> computeValue(Class<?> type) {
          return ClassUtils.getAllInterfacesForClassAsSet(type, ProxyConfig.class.getClassLoader())
              .stream()
              .filter(each -> canBeProxied(each) && !each.getName().startsWith("java."))
              .toList();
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
            .jdbcProxyFactory(new Parts(watched))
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

  private static boolean canBeProxied(Class<?> type) {
    return Modifier.isPublic(type.getModifiers()) && !type.isSealed();
  }

  /** Returns a proxy like the library's that also has the driver's interfaces of the target. */
  @SuppressWarnings("unchecked")
  private static <T extends Statement> T widen(T proxy, T target) {
    var more = DRIVER_INTERFACES.get(target.getClass());
    if (more.isEmpty()) {
      return proxy;
    }
    var type = proxy.getClass();
    var all = Stream.concat(Stream.of(type.getInterfaces()), more.stream()).distinct();
    try {
      return (T)
          Proxy.newProxyInstance(
              type.getClassLoader(), all.toArray(Class[]::new), Proxy.getInvocationHandler(proxy));
    } catch (IllegalArgumentException _) {
      return proxy; // Their methods conflict.
    }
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

  /** Makes the proxies of a connection's statements and results. */
  private static final class Parts extends JdkJdbcProxyFactory {
    private final WatchedConnection watched;

    Parts(WatchedConnection watched) {
      this.watched = watched;
    }

    @Override
    public Statement createStatement(
        Statement target, ConnectionInfo info, Connection owner, ProxyConfig config) {
      return widen(super.createStatement(target, info, owner, config), target);
    }

    @Override
    public PreparedStatement createPreparedStatement(
        PreparedStatement target,
        String sql,
        ConnectionInfo info,
        Connection owner,
        ProxyConfig config,
        boolean returnsKeys) {
      return widen(
          super.createPreparedStatement(target, sql, info, owner, config, returnsKeys), target);
    }

    @Override
    public CallableStatement createCallableStatement(
        CallableStatement target,
        String sql,
        ConnectionInfo info,
        Connection owner,
        ProxyConfig config) {
      return widen(super.createCallableStatement(target, sql, info, owner, config), target);
    }

    /** A proxy would slow down each column of each row, so most results get none. */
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

package cacheservice.spring.reads;

import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.apache.commons.logging.LogFactory;
import org.springframework.aop.RawTargetAccess;
import org.springframework.aop.framework.AopConfigException;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.scope.ScopedObject;
import org.springframework.beans.factory.config.SmartInstantiationAwareBeanPostProcessor;
import org.springframework.core.InfrastructureProxy;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ClassUtils;

/**
 * Has the application's pools return watched connections. A pool's proxy is of a subclass, so that
 * its bean keeps its type. A routing or lazy DataSource stays as it is, and gets watched targets,
 * because each of them has an isolation of its own.
 */
final class DataSourceWatcher implements SmartInstantiationAwareBeanPostProcessor {
  private static final List<String> TARGET_FIELDS =
      List.of("targetDataSource", "readOnlyDataSource", "resolvedDefaultDataSource");

  /**
   * Spring takes such a proxy and its target for one resource, so that both join one transaction.
   * It is public because proxies are made in their targets' packages.
   */
  public interface Watched extends InfrastructureProxy, RawTargetAccess {
    /** Declared again, or Spring would put the proxy in the place of the target that it returns. */
    @Override
    Object getWrappedObject();
  }

  private final SqlEffects effects;
  private final Map<String, Object> handedOutEarly = new ConcurrentHashMap<>();

  DataSourceWatcher(Collection<String> readOnlyFunctions) {
    effects = new SqlEffects(readOnlyFunctions);
  }

  @Override
  public Object getEarlyBeanReference(Object bean, String name) {
    Object watched = watch(bean);
    if (watched != bean) {
      handedOutEarly.put(name, bean);
    }
    return watched;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    return bean instanceof DataSource && handedOutEarly.remove(name) != bean ? watch(bean) : bean;
  }

  @SuppressWarnings("unchecked")
  private Object watch(Object bean) {
    if (!(bean instanceof DataSource source)
        || bean instanceof Watched
        || bean instanceof ScopedObject) {
      return bean;
    }
    if (!(source instanceof DelegatingDataSource || source instanceof AbstractRoutingDataSource)) {
      return proxy(source);
    }
    // The setters of a router would replace the map that the application may still add to.
    TARGET_FIELDS.forEach(field -> Fields.update(source, field, this::watch));
    if (Fields.get(source, "resolvedDataSources") instanceof Map<?, ?> targets) {
      ((Map<Object, Object>) targets).replaceAll((_, target) -> watch(target));
    }
    return source;
  }

  private Object proxy(DataSource source) {
    Class<?> type = ClassUtils.getUserClass(source);
    var factory = new ProxyFactory(source);
    factory.setProxyTargetClass(!Proxy.isProxyClass(type) && !isOnlyKnownByInterfaces(type));
    factory.addInterface(Watched.class);
    factory.setOpaque(true); // Or Mockito would look for a spy of the bean behind this proxy.
    var borrowing = new Borrowing(source);
    factory.addAdvice(borrowing);
    try {
      if (factory.isProxyTargetClass() && hasFinalMethods(type)) {
        throw new AopConfigException("it has final methods");
      }
      if (hasOwnConnectionType(type)) {
        throw new AopConfigException("it declares its own type of connections");
      }
      return borrowing.serve(factory.getProxy());
    } catch (AopConfigException error) {
      LogFactory.getLog(DataSourceWatcher.class)
          .info(
              "a %s cannot be watched, so only read-only transactions share their loads at once: %s"
                  .formatted(type.getName(), error.getMessage()));
      return source;
    }
  }

  private static boolean isOnlyKnownByInterfaces(Class<?> type) {
    return Modifier.isPrivate(type.getModifiers()) && type.getSuperclass() == Object.class;
  }

  /** They would run on the proxy, whose fields are empty. */
  private static boolean hasFinalMethods(Class<?> type) {
    return Stream.of(type.getMethods())
        .filter(method -> method.getDeclaringClass() != Object.class)
        .map(Method::getModifiers)
        .anyMatch(modifiers -> Modifier.isFinal(modifiers) && !Modifier.isStatic(modifiers));
  }

  /** As Druid does. A watched connection could not be returned in its place. */
  private static boolean hasOwnConnectionType(Class<?> type) {
    return Stream.of(type.getMethods())
        .filter(method -> method.getName().equals("getConnection"))
        .filter(method -> method.getParameterCount() == 0)
        .anyMatch(method -> method.getReturnType() != Connection.class);
  }

  private final class Borrowing implements MethodInterceptor {
    private final DataSource source;
    private final Pool pool;
    private Object proxy;
    private volatile boolean hasConnected;

    Borrowing(DataSource source) {
      this.source = source;
      pool = Pool.of(source);
    }

    Object serve(Object proxy) {
      this.proxy = proxy;
      copyPool();
      return proxy;
    }

    @Override
    public Object invoke(MethodInvocation call) throws Throwable {
      if (call.getMethod().getDeclaringClass() == Watched.class) {
        return source;
      }
      // A pool knows only its own connections, as in Hikari's evictConnection.
      Object[] arguments = call.getArguments();
      for (int i = 0; i < arguments.length; i++) {
        arguments[i] = ConnectionProxies.targetOf(arguments[i]);
      }
      Object result = call.proceed();
      if (!(result instanceof Connection connection)
          || call.getMethod().getReturnType() != Connection.class) {
        return result;
      }
      if (!hasConnected) {
        copyPool();
        hasConnected = true;
      }
      pool.learn(source, connection);
      return ConnectionProxies.watch(connection, pool, effects);
    }

    /** Spring Boot's metrics read this field of Hikari, which sets it as it first connects. */
    private void copyPool() {
      Fields.update(proxy, "pool", _ -> Fields.get(source, "pool"));
    }
  }
}

package cacheservice.spring;

import cacheservice.CacheClient;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.List;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.util.ClassUtils;

/**
 * Reports to Actuator whether a node responds. An outage is DEGRADED, which the application's own
 * status ignores, because it still serves from its database.
 *
 * <p>The indicator is a proxy, since Spring Boot 3 and 4 have its interface in different packages.
 */
final class HealthIndicators {
  private static final List<String> PACKAGES =
      List.of(
          "org.springframework.boot.health.contributor", "org.springframework.boot.actuate.health");

  private HealthIndicators() {}

  /** Does nothing in an application without Actuator. */
  static void register(ConfigurableListableBeanFactory beans) {
    var loader = beans.getBeanClassLoader();
    PACKAGES.stream()
        .filter(name -> ClassUtils.isPresent(name + ".HealthIndicator", loader))
        .findFirst()
        .ifPresent(name -> {
          var definition =
              new RootBeanDefinition(
                  ClassUtils.resolveClassName(name + ".HealthIndicator", loader));
          definition.setInstanceSupplier(
              () -> indicator(definition.getBeanClass(), beans.getBeanProvider(CacheClient.class)));
          ((BeanDefinitionRegistry) beans)
              .registerBeanDefinition("cacheserviceHealthIndicator", definition);
        });
  }

  private static Object indicator(Class<?> type, Iterable<CacheClient> clients) {
    var identity = new Object();
    return Proxy.newProxyInstance(
        type.getClassLoader(),
        new Class<?>[] {type},
        (proxy, method, arguments) -> {
          if (method.isDefault()) {
            return InvocationHandler.invokeDefault(proxy, method, arguments);
          }
          if (method.getName().equals("equals")) {
            return proxy == arguments[0];
          }
          return method.getDeclaringClass() == Object.class
              ? method.invoke(identity, arguments)
              : health(method, clients);
        });
  }

  private static Object health(Method asked, Iterable<CacheClient> clients)
      throws ReflectiveOperationException {
    boolean responds = true;
    int pending = 0;
    for (var client : clients) {
      responds &= client.ping();
      pending = Math.max(pending, client.removals().pending()); // Views share a queue.
    }
    var builder =
        asked
            .getReturnType()
            .getMethod("status", String.class)
            .invoke(null, responds ? "UP" : "DEGRADED");
    builder
        .getClass()
        .getMethod("withDetail", String.class, Object.class)
        .invoke(builder, "pendingEvictions", pending);
    return builder.getClass().getMethod("build").invoke(builder);
  }
}

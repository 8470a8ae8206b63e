package cacheservice.spring.reads;

import java.util.Collection;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;

/** Sets up the hooks from which {@link Reads} learns. */
public final class Observation {
  private Observation() {}

  /** Call it before any bean is made. Without {@code watchesJdbc}, DataSources stay untouched. */
  public static void install(
      ConfigurableListableBeanFactory beans,
      boolean watchesJdbc,
      Collection<String> readOnlyFunctions) {
    beans.addBeanPostProcessor(new TransactionStarts());
    if (Libraries.JDBC && watchesJdbc) {
      beans.addBeanPostProcessor(new DataSourceWatcher(readOnlyFunctions));
    }
    if (Libraries.HIBERNATE) {
      beans.addBeanPostProcessor(new SessionHistory.Installer());
    }
  }
}

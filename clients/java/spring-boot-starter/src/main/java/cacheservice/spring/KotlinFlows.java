package cacheservice.spring;

import cacheservice.Scope;
import io.grpc.SynchronizationContext;
import java.util.concurrent.Executor;
import kotlin.Unit;
import kotlinx.coroutines.ExecutorsKt;
import kotlinx.coroutines.flow.Flow;
import kotlinx.coroutines.flow.FlowKt;
import org.springframework.util.ClassUtils;

/**
 * Runs a method's Flow for the tenant of its call. Binding the subscription is not enough, because
 * a coroutine may start only after that has returned.
 */
final class KotlinFlows {
  private static final boolean IS_PRESENT =
      ClassUtils.isPresent("kotlinx.coroutines.flow.Flow", KotlinFlows.class.getClassLoader());

  private KotlinFlows() {}

  /**
   * Returns other results as they are. {@code ifLost} runs as the Flow begins, if the tenant cannot
   * follow it.
   */
  static Object forTenant(Object result, Scope scope, Runnable ifLost) {
    return IS_PRESENT && scope.hasTenant() ? Coroutines.bind(result, scope, ifLost) : result;
  }

  /** A class of its own, because the library may be absent. */
  private static final class Coroutines {
    static Object bind(Object result, Scope scope, Runnable ifLost) {
      if (!(result instanceof Flow<?> flow)) {
        return result;
      }
      Flow<?> checked =
          FlowKt.onStart(
              flow,
              (_, _) -> {
                if (!scope.isCurrent()) {
                  ifLost.run();
                }
                return Unit.INSTANCE;
              });
      // Like Dispatchers.Unconfined, it runs each step in the resuming thread, and never nests
      // them.
      Executor steps =
          new SynchronizationContext((thread, error) ->
              thread.getUncaughtExceptionHandler().uncaughtException(thread, error));
      return FlowKt.flowOn(
          checked, ExecutorsKt.from((Executor) step -> steps.execute(() -> scope.run(step))));
    }
  }
}

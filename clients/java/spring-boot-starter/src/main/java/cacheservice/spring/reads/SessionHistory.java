package cacheservice.spring.reads;

import cacheservice.ReadTime;
import com.google.common.collect.MapMaker;
import jakarta.persistence.EntityManager;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;
import org.hibernate.SessionEventListener;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.PostLoadEvent;
import org.hibernate.event.spi.PostLoadEventListener;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.orm.jpa.AbstractEntityManagerFactoryBean;

/**
 * What Hibernate does not remember of a session: when it was opened, and the state in which its
 * read-only entities were loaded. It is a listener only so that the session keeps it alive.
 */
@SuppressWarnings("serial")
final class SessionHistory implements SessionEventListener {
  /** Read-only sessions are often large ones, which are meant to keep no copies. */
  private static final int MAX_STATES = 1_000;

  private static final Map<Object, SessionHistory> ALL =
      new MapMaker().weakKeys().weakValues().makeMap();

  private final transient ReadTime opened = ReadTime.now();
  private final transient Map<Object, Object[]> loadedStates = new IdentityHashMap<>(2);

  private SessionHistory() {}

  static ReadTime opened(SessionImplementor session) {
    return ALL.get(session) instanceof SessionHistory own
        ? own.opened
        : TransactionStarts.ofProcess();
  }

  /** Returns null if it is not known. */
  static Object[] loadedState(SessionImplementor session, Object readOnlyEntity) {
    return ALL.get(session) instanceof SessionHistory own
        ? own.loadedStates.get(readOnlyEntity)
        : null;
  }

  private static void loaded(PostLoadEvent event) {
    SessionImplementor session = event.getSession();
    var entry = session.getPersistenceContextInternal().getEntry(event.getEntity());
    if (entry != null
        && entry.getLoadedState() == null
        && ALL.get(session) instanceof SessionHistory own
        && own.loadedStates.size() < MAX_STATES) {
      own.loadedStates.put(
          event.getEntity(), SessionChanges.copyState(event.getEntity(), entry.getPersister()));
    }
  }

  /** Gives each session of the application's JPA factories a history. */
  static final class Installer implements BeanPostProcessor {
    private final Set<Object> factories =
        Collections.newSetFromMap(new MapMaker().weakKeys().makeMap());

    @Override
    @SuppressWarnings("unchecked")
    public Object postProcessBeforeInitialization(Object bean, String name) {
      if (bean instanceof AbstractEntityManagerFactoryBean) {
        // The setter would replace the application's own initializer.
        Consumer<EntityManager> ours = this::open;
        Fields.update(
            bean,
            "entityManagerInitializer",
            theirs -> theirs == null ? ours : ours.andThen((Consumer<EntityManager>) theirs));
      }
      return bean;
    }

    private void open(EntityManager manager) {
      if (!(manager.getDelegate() instanceof SessionImplementor session)) {
        return;
      }
      if (factories.add(session.getFactory())) {
        PostLoadEventListener listener = SessionHistory::loaded;
        var registry = session.getFactory().getEventEngine().getListenerRegistry();
        registry.appendListeners(EventType.POST_LOAD, listener);
      }
      var history = new SessionHistory();
      session.addEventListeners(history);
      ALL.put(session, history);
    }
  }
}

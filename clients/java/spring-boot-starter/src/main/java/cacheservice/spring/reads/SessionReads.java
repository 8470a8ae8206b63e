package cacheservice.spring.reads;

import java.util.Collections;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;
import org.hibernate.engine.spi.EntityHolder;
import org.hibernate.engine.spi.PersistenceContext;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Finds out whether a method has used the entities that its Hibernate session had before. A session
 * does not read their rows again, so they are as old as it is. In doubt, they count as used.
 */
final class SessionReads {
  private static final String BY_KEY = "entitiesByKey";
  private static final String BY_UNIQUE_KEY = "entitiesByUniqueKey";

  /** Each miss looks at all entities, which would make a large batch quadratic. */
  private static final int MAX_OLD = 2_000;

  private final SessionImplementor session;
  private final PersistenceContext context;
  private final Set<Object> old = Collections.newSetFromMap(new IdentityHashMap<>());
  private final Map<String, EntityLookups> lookups = new HashMap<>();
  private final Consumer<Object> observer = this::found;
  private final boolean isTooLarge;
  private boolean hasUsedOld;
  private boolean hasLookedUp;

  private SessionReads(SessionImplementor session) {
    this.session = session;
    context = session.getPersistenceContextInternal();
    isTooLarge = context.getNumberOfManagedEntities() > MAX_OLD;
    if (!isTooLarge) {
      for (var entity : context.reentrantSafeEntityEntries()) {
        old.add(entity.getKey());
      }
    }
  }

  /** For a method that was not followed. Returns null if the provider is not Hibernate. */
  static SessionReads unfollowed(EntityManagerHolder holder) {
    return follow(holder, null);
  }

  /** Call it before the method, and {@link #close} after it. */
  static SessionReads follow(EntityManagerHolder holder, Object[] arguments) {
    if (!(holder.getEntityManager().getDelegate() instanceof SessionImplementor session)) {
      return null;
    }
    var reads = new SessionReads(session);
    reads.hasUsedOld = !reads.old.isEmpty() && !(Arguments.arePlain(arguments) && reads.observe());
    return reads;
  }

  /** Under JTA, its connections come and go within one transaction. */
  boolean isJta() {
    return session.getTransactionCoordinator().getTransactionCoordinatorBuilder().isJta();
  }

  void describe(Reads reads) {
    if (isTooLarge) {
      reads.readSince(SessionHistory.opened(session));
      reads.restrict(Sharing.NEVER);
      return;
    }
    // A method that has asked nobody may have its data from a bean, such as the current user.
    boolean isInDoubt = !hasLookedUp && !reads.hasRunStatements() || wasCleared();
    boolean countsOld = hasUsedOld || isInDoubt && !old.isEmpty();
    if (countsOld) {
      var opened = SessionHistory.opened(session);
      reads.readSince(opened);
      reads.restrict(UncommittedRows.wereReadSince(opened) ? Sharing.NEVER : Sharing.AT_ONCE);
    }
    var changes = new SessionChanges(session, reads);
    // Without a commit to come, what the method does to its own entities is part of its result.
    boolean countsNew = TransactionSynchronizationManager.isActualTransactionActive();
    changes.describe(entity -> old.contains(entity) ? countsOld : countsNew, old::contains);
  }

  void close() {
    lookups.values().forEach(each -> each.observers.remove(observer));
  }

  /** Returns whether all lookups will be seen. */
  private boolean observe() {
    return observe(BY_KEY)
        && Fields.find(context, BY_UNIQUE_KEY) != null
        && (Fields.get(context, BY_UNIQUE_KEY) == null || observe(BY_UNIQUE_KEY));
  }

  private boolean observe(String field) {
    var installed = EntityLookups.install(context, field);
    if (installed != null) {
      installed.observers.add(observer);
      lookups.put(field, installed);
    }
    return installed != null;
  }

  private void found(Object found) {
    hasLookedUp = true;
    hasUsedOld |= old.contains(found instanceof EntityHolder holder ? holder.getEntity() : found);
  }

  private boolean wasCleared() {
    return lookups.entrySet().stream()
        .anyMatch(each -> Fields.get(context, each.getKey()) != each.getValue());
  }
}

package cacheservice.spring.reads;

import java.util.Arrays;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import org.hibernate.Hibernate;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.CollectionEntry;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.PersistenceContext;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.Status;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.Type;

/**
 * Finds the changes of entities that the database has not heard of. A value that may show them is
 * stored only if the commit saves them as they are now. {@code Session.isDirty} would not do: it
 * ignores read-only entities, and may send statements.
 */
final class SessionChanges {
  /** The changed properties that one value may wait for. */
  static final int MAX_CHANGES = 1_000;

  private final SessionImplementor session;
  private final PersistenceContext context;
  private final Reads reads;
  private int changes;

  SessionChanges(SessionImplementor session, Reads reads) {
    this.session = session;
    this.reads = reads;
    context = session.getPersistenceContextInternal();
  }

  /** Returns null if a property cannot be copied. */
  static Object[] copyState(Object entity, EntityPersister persister) {
    try {
      Object[] values = persister.getValues(entity);
      Arrays.setAll(values, i -> copy(values[i], i, persister));
      return values;
    } catch (RuntimeException _) {
      return null;
    }
  }

  void describe(Predicate<Object> counts, Predicate<Object> isOld) {
    for (var each : context.reentrantSafeEntityEntries()) {
      if (counts.test(each.getKey())) {
        describe(each.getKey(), each.getValue(), isOld.test(each.getKey()));
      }
    }
    context.forEachCollectionEntry(
        (collection, entry) -> {
          if (counts.test(collection.getOwner()) && isChanged(collection, entry)) {
            reads.restrict(Sharing.NEVER);
          }
        },
        false);
  }

  private void describe(Object entity, EntityEntry entry, boolean isOld) {
    if (entry.getStatus() == Status.DELETED) {
      require(() -> entry.getStatus() == Status.GONE);
    } else if (entry.getStatus() == Status.MANAGED) {
      describeProperties(entity, entry);
    } else if (entry.getStatus() == Status.READ_ONLY && isOld && !isAsLoaded(entity, entry)) {
      reads.restrict(Sharing.NEVER);
    }
  }

  private void describeProperties(Object entity, EntityEntry entry) {
    var persister = entry.getPersister();
    boolean isSaved = entry.isExistsInDatabase();
    if (!isSaved) {
      require(entry::isExistsInDatabase);
    }
    Object[] values = persister.getValues(entity);
    for (int i = 0; i < values.length; i++) {
      Type type = persister.getPropertyTypes()[i];
      // An insertion fills in the generated properties.
      boolean isOwn = isSaved || values[i] != null && !type.isCollectionType();
      if (isOwn && !(isSaved && isSame(type, values[i], entry.getLoadedState()[i]))) {
        int index = i;
        Object seen = copy(values[i], i, persister);
        require(() -> isSavedAs(entity, entry, index, seen));
      }
    }
  }

  private boolean isSavedAs(Object entity, EntityEntry entry, int index, Object seen) {
    return session.isOpen()
        && context.getEntry(entity) == entry
        && entry.getStatus() == Status.MANAGED
        && isSame(
            entry.getPersister().getPropertyTypes()[index], seen, entry.getLoadedState()[index]);
  }

  private boolean isAsLoaded(Object entity, EntityEntry entry) {
    Object[] loaded = SessionHistory.loadedState(session, entity);
    Object[] values = entry.getPersister().getValues(entity);
    for (int i = 0; loaded != null && i < values.length; i++) {
      if (!isSame(entry.getPersister().getPropertyTypes()[i], values[i], loaded[i])) {
        return false;
      }
    }
    return loaded != null;
  }

  private void require(BooleanSupplier condition) {
    if (++changes > MAX_CHANGES) {
      reads.restrict(Sharing.NEVER);
    } else {
      reads.requireAfterCommit(condition);
    }
  }

  private static boolean isChanged(PersistentCollection<?> collection, CollectionEntry entry) {
    var persister = entry.getLoadedPersister();
    return collection.isDirty()
        || persister != null
            && Hibernate.isInitialized(collection)
            && persister.isMutable()
            && persister.getElementType().isMutable()
            && !collection.equalsSnapshot(persister);
  }

  private static boolean isSame(Type type, Object one, Object other) {
    return one == other || !type.isAssociationType() && type.isSame(one, other);
  }

  private static Object copy(Object value, int index, EntityPersister persister) {
    Type type = persister.getPropertyTypes()[index];
    return type.isAssociationType() ? value : type.deepCopy(value, persister.getFactory());
  }
}

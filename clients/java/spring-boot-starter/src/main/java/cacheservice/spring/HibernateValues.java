package cacheservice.spring;

import com.esotericsoftware.kryo.Kryo;
import com.esotericsoftware.kryo.KryoException;
import com.esotericsoftware.kryo.Serializer;
import com.esotericsoftware.kryo.io.Input;
import com.esotericsoftware.kryo.io.Output;
import jakarta.persistence.EntityManagerFactory;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.SortedMap;
import java.util.SortedSet;
import org.hibernate.Hibernate;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.PersistentAttributeInterceptable;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.proxy.HibernateProxy;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;

/**
 * Caches lazy associations without loading them. One that was not loaded comes back as in a detached entity: using
 * it throws LazyInitializationException, so that it is never mistaken for an empty one.
 */
final class HibernateValues extends Serializer<Object> {
  /** Stands for a collection of this kind, or for the entity of this name and id. */
  record Unloaded(String name, Object id) {}

  private final ObjectProvider<EntityManagerFactory> factories;

  HibernateValues(BeanFactory beans) {
    factories = beans.getBeanProvider(EntityManagerFactory.class);
  }

  /** Returns what is written in the place of this object. */
  Object replace(Object value) {
    if (value instanceof HibernateProxy proxy) {
      var lazy = proxy.getHibernateLazyInitializer();
      if (lazy.isUninitialized()) return new Unloaded(lazy.getEntityName(), lazy.getInternalIdentifier());
      value = lazy.getImplementation();
    }
    if (value instanceof PersistentCollection<?> collection && !collection.wasInitialized()) {
      for (Class<?> kind : List.of(SortedSet.class, SortedMap.class, Set.class, Map.class)) {
        if (kind.isInstance(value)) return new Unloaded(kind.getSimpleName(), null);
      }
      return new Unloaded("List", null);
    }
    if (value instanceof PersistentAttributeInterceptable) {
      throw new KryoException(
          "a cached value cannot contain a " + value.getClass().getName() + ", whose bytecode is enhanced for lazy loading");
    }
    return value;
  }

  @Override
  public void write(Kryo kryo, Output output, Object value) {
    output.writeString(((Unloaded) value).name());
    kryo.writeClassAndObject(output, ((Unloaded) value).id());
  }

  @Override
  public Object read(Kryo kryo, Input input, Class<?> type) {
    String name = input.readString();
    Object id = kryo.readClassAndObject(input);
    if (id != null) {
      for (EntityManagerFactory factory : factories) {
        var sessions = factory.unwrap(SessionFactoryImplementor.class);
        var entity = sessions.getMappingMetamodel().findEntityDescriptor(name);
        if (entity != null) return entity.createProxy(id, null);
      }
    }
    return switch (name) {
      case "SortedSet" -> Hibernate.sortedSet().createDetachedInstance();
      case "SortedMap" -> Hibernate.sortedMap().createDetachedInstance();
      case "Set" -> Hibernate.set().createDetachedInstance();
      case "Map" -> Hibernate.map().createDetachedInstance();
      case "List" -> Hibernate.bag().createDetachedInstance();
      default -> throw new KryoException("there is no entity " + name);
    };
  }
}

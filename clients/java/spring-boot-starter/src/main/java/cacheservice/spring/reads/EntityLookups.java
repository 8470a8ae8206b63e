package cacheservice.spring.reads;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.BiFunction;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * Takes the place of a map in which a session looks up its entities. Hibernate has no event for a
 * query or an association that resolves to an entity it already has, but all of them look here.
 */
@SuppressWarnings("serial")
final class EntityLookups extends HashMap<Object, Object> {
  /** Each gets what a lookup has found, or null. */
  final transient List<Consumer<Object>> observers = new ArrayList<>();

  private EntityLookups(Map<?, ?> entities) {
    super(entities);
  }

  /** Returns null unless the field has such a map, as it may not in another version. */
  static EntityLookups install(Object context, String field) {
    if (Fields.get(context, field) instanceof Map<?, ?> map && map.getClass() == HashMap.class) {
      Fields.update(context, field, _ -> new EntityLookups(map));
    }
    return Fields.get(context, field) instanceof EntityLookups lookups ? lookups : null;
  }

  @Override
  public Object get(Object key) {
    Object found = super.get(key);
    for (int i = 0; i < observers.size(); i++) {
      observers.get(i).accept(found);
    }
    return found;
  }

  @Override
  public Object getOrDefault(Object key, Object otherwise) {
    get(key);
    return super.getOrDefault(key, otherwise);
  }

  @Override
  public boolean containsKey(Object key) {
    get(key);
    return super.containsKey(key);
  }

  @Override
  public Object putIfAbsent(Object key, Object value) {
    get(key);
    return super.putIfAbsent(key, value);
  }

  @Override
  public Object computeIfAbsent(Object key, Function<? super Object, ?> create) {
    get(key);
    return super.computeIfAbsent(key, create);
  }

  @Override
  public Object compute(Object key, BiFunction<? super Object, ? super Object, ?> change) {
    get(key);
    return super.compute(key, change);
  }
}

package cacheservice;

import cacheservice.CacheServiceException.CollectionTooLarge;
import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.CollectionWrite.Incremented;
import cacheservice.driver.v1.HashGetResponse;
import cacheservice.v1.HashField;
import java.time.Duration;
import java.util.Collection;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;

/**
 * A map from names to values whose fields are read and written one by one, such as a session. An
 * iteration yields them in the order of their names, and each that stays meanwhile once.
 *
 * {@snippet :
 * var session = cache.hash("session:4f1e", ValueCodec.text()).ttl(Duration.ofMinutes(30)).renew();
 * session.set(Map.of("user", "17", "theme", "dark"));
 * }
 */
public final class Hash<T> extends CacheCollection<Hash<T>, Map.Entry<String, T>> {
  private final ValueCodec<T> codec;
  private double fieldTtl;
  private boolean ifAbsent;

  Hash(CacheClient view, String key, ValueCodec<T> codec) {
    super(view, "hash", key);
    this.codec = Objects.requireNonNull(codec);
  }

  /** Lets the fields that {@link #set} writes expire by themselves. Strict namespaces refuse it. */
  public Hash<T> fieldTtl(Duration time) {
    return with(copy -> copy.fieldTtl = EntryOptions.seconds("fieldTtl", time));
  }

  /** Lets {@link #set} write only the fields that the hash lacks. */
  public Hash<T> ifAbsent() {
    return with(copy -> copy.ifAbsent = true);
  }

  /** Writes one field. */
  public CollectionWrite set(String name, T value) {
    return set(Map.of(name, value));
  }

  /** Writes fields, all at one moment. */
  public CollectionWrite set(Map<String, T> fields) {
    var response = write("set", writeOf(fields)).getHashSet();
    return CollectionWrite.of(response.getState(), response.getAdded(), 0, 0);
  }

  private Write writeOf(Map<String, T> fields) {
    return (operation, stored) -> {
      var request = operation.getHashSetBuilder().setKey(stored).setIfAbsent(ifAbsent);
      fields.forEach((name, value) ->
          request.addFields(
              HashField.newBuilder()
                  .setName(Nodes.checked(name))
                  .setValue(Values.encode(key, value, codec, client.compressAbove))
                  .setTtlSeconds(fieldTtl)));
    };
  }

  /** Returns null for a field that is missing or undecodable. */
  public T get(String name) {
    var found = fields(view.scope(), "get", List.of(name));
    return found.getFieldsCount() == 0
        ? null
        : Values.valueOrNull(key, found.getFields(0).getValue(), codec);
  }

  /** Returns those of the fields that exist and can be decoded. */
  public Map<String, T> getMany(Collection<String> names) {
    var found = new LinkedHashMap<String, T>();
    if (names.isEmpty()) {
      return found;
    }
    for (var field : fields(view.scope(), "get_many", names).getFieldsList()) {
      found.computeIfAbsent(field.getName(), _ -> Values.valueOrNull(key, field.getValue(), codec));
    }
    return found;
  }

  /**
   * Returns all fields as they are at one moment, in the order of their names.
   *
   * @throws CollectionTooLarge above 100,000 fields or the nodes' limit on messages; iterate
   *     instead
   * @throws UndecodableValue if the codec refuses one
   */
  public Map<String, T> all() {
    return decoded(fields(view.scope(), "all", List.of()).getFieldsList());
  }

  /** Like {@link #all}. On a miss, one caller loads up to 10,000 fields while all others wait. */
  public <E extends Exception> Map<String, T> getOrLoad(ValueLoader<Map<String, T>, E> loader)
      throws E {
    var contents =
        new Contents<Map<String, T>>(
            Map::isEmpty, this::writeOf, write -> decoded(write.getHashSet().getFieldsList()));
    return readOrLoad(
        scope -> {
          var found = fields(scope, "all", List.of());
          return found.getSize() == 0 ? null : decoded(found.getFieldsList());
        },
        loader,
        contents,
        loaded -> loaded == null ? new LinkedHashMap<>() : loaded);
  }

  /** Adds to a counter in a field, which starts at 0. */
  public Incremented<Long> incr(String name, long delta) {
    return incr(name, delta, 0);
  }

  /** Adds to a counter in a field, which starts at {@code initial}. */
  public Incremented<Long> incr(String name, long delta, long initial) {
    var response =
        write(
                "incr",
                (operation, stored) ->
                    operation
                        .getHashIncrementBuilder()
                        .setKey(stored)
                        .setName(Nodes.checked(name))
                        .setDelta(delta)
                        .setInitial(initial))
            .getHashIncrement();
    return new Incremented<>(response.getValue(), CollectionWrite.of(response.getState()));
  }

  /** Removes fields. */
  public CollectionWrite remove(String... names) {
    var response =
        write(
                "remove",
                (operation, stored) ->
                    operation
                        .getHashRemoveBuilder()
                        .setKey(stored)
                        .addAllNames(names(List.of(names))))
            .getHashRemove();
    return CollectionWrite.of(response.getState(), 0, 0, response.getRemoved());
  }

  @Override
  public int size() {
    // Any names spare the fields, but the response for a single one has no size.
    return fields(view.scope(), "size", List.of("size", "length")).getSize();
  }

  @Override
  public Iterator<Map.Entry<String, T>> iterator() {
    var scope = view.scope();
    return Pages.iterator(
        "",
        after -> {
          var page =
              read(
                      scope,
                      "iterate",
                      (operation, stored, inLoader) ->
                          operation
                              .getHashGetBuilder()
                              .setKey(stored)
                              .setAfter(after)
                              .setLimit(Pages.SIZE)
                              .setInLoader(inLoader))
                  .getHashGet();
          return new Pages.Page<>(
              List.copyOf(decoded(page.getFieldsList()).entrySet()),
              page.getNext().isEmpty() ? null : page.getNext());
        });
  }

  private HashGetResponse fields(Scope scope, String method, Collection<String> names) {
    return read(
            scope,
            method,
            (operation, stored, inLoader) ->
                operation
                    .getHashGetBuilder()
                    .setKey(stored)
                    .addAllNames(names(names))
                    .setInLoader(inLoader))
        .getHashGet();
  }

  private Map<String, T> decoded(List<HashField> fields) {
    var values = LinkedHashMap.<String, T>newLinkedHashMap(fields.size());
    fields.forEach(
        field -> values.put(field.getName(), Values.decode(key, field.getValue(), codec)));
    return values;
  }
}

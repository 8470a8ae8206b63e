package cacheservice;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.CacheServiceException.WrongKind;
import cacheservice.driver.v1.CollectionOperation;
import cacheservice.driver.v1.CollectionResult;
import cacheservice.driver.v1.KeyOperation;
import cacheservice.driver.v1.SetRequest;
import cacheservice.v1.CollectionOptions;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * A handle for the collection at one key. It holds no data, threads can share it, and each call
 * finds its own tenant. The methods that set an option return a changed copy.
 *
 * <p>An iteration reads a page at a time. Members and names are text of 1 to 3,072 bytes, and one
 * call takes up to 10,000 of them.
 *
 * @param <H> the handle's own type
 * @param <I> what an iteration yields
 */
public abstract sealed class CacheCollection<H extends CacheCollection<H, I>, I>
    implements Iterable<I>, Cloneable permits Hash, ValueList, UnsortedSet, SortedSet {
  static final int MAX_COUNT = 10_000;

  /** How often a load starts over because the collection has come and gone. */
  private static final int MAX_ROUNDS = 100;

  final CacheClient view;
  final StoredClient client;
  final String key;
  CollectionOptions options = CollectionOptions.getDefaultInstance();
  private final String kind;

  CacheCollection(CacheClient view, String kind, String key) {
    this.view = view;
    this.kind = kind;
    this.key = Operation.checkName("key", key);
    client = view.stored;
  }

  /** Returns the key as the caller has named it. */
  public String key() {
    return key;
  }

  /** Returns the number of members, fields or elements. */
  public abstract int size();

  /** Reads the pages as the stream needs them. */
  public Stream<I> stream() {
    return StreamSupport.stream(spliterator(), false);
  }

  /** Sets the time to live of a collection that a write creates or loads, or that has none. */
  public H ttl(Duration time) {
    return withOptions(each -> each.setTtlSeconds(EntryOptions.seconds("ttl", time)));
  }

  /** Lets the time to live restart with each write. */
  public H renew() {
    return withOptions(each -> each.setRenews(true));
  }

  /** Sets the tags of a collection that a write creates or loads. */
  public H tags(String... tags) {
    return withOptions(each -> each.clearTags().addAllTags(List.of(tags)));
  }

  /** Writes only if the collection has this version; with 0, only if it does not exist. */
  public H ifVersion(long version) {
    return withOptions(each -> each.setIfVersion(version));
  }

  /** Writes only if the collection exists. */
  public H ifPresent() {
    return withOptions(each -> each.setIfPresent(true));
  }

  /** Names a write with 1 to 64 bytes, so that the cluster ignores its duplicates for a minute. */
  public H idempotencyKey(String name) {
    if (name.isEmpty()) {
      throw new InvalidArgument("idempotencyKey must not be empty");
    }
    return withOptions(
        each -> each.setIdempotencyKey(ByteString.copyFromUtf8(Nodes.checked(name))));
  }

  private H withOptions(UnaryOperator<CollectionOptions.Builder> change) {
    return with(copy -> copy.options = change.apply(options.toBuilder()).build());
  }

  @SuppressWarnings("unchecked")
  final H with(Consumer<H> change) {
    try {
      var copy = (H) clone();
      change.accept(copy);
      return copy;
    } catch (CloneNotSupportedException impossible) {
      throw new AssertionError(impossible);
    }
  }

  /** Fills in a read, given the stored key and whether a loader makes it. */
  interface Read {
    void build(CollectionOperation.Builder operation, String key, boolean inLoader);
  }

  /** Fills in a write, given the stored key. */
  interface Write {
    void build(CollectionOperation.Builder operation, String key);
  }

  final CollectionResult read(String method, Read read) {
    return read(view.scope(), method, read);
  }

  /** Without a tenant, the result is that for a collection that does not exist. */
  final CollectionResult read(Scope scope, String method, Read read) {
    if (!view.isReadable(scope, key)) {
      return CollectionResult.getDefaultInstance();
    }
    var stored = scope.key(key);
    var operation = CollectionOperation.newBuilder();
    read.build(operation, stored, client.isInLoader());
    return traced(
            method,
            () -> Blocking.await(client.read(Operation.read(stored, operation), Call.DIRECT)))
        .getCollection();
  }

  final CollectionResult write(String method, Write write) {
    return write(view.scope(), method, write);
  }

  final CollectionResult write(Scope scope, String method, Write write) {
    var operation = operation(scope, write);
    return traced(method, () -> Blocking.join(client.nodes.call(operation))).getCollection();
  }

  final Operation operation(Scope scope, Write write) {
    var stored = scope.key(key);
    var operation = CollectionOperation.newBuilder();
    write.build(operation, stored);
    if (options != CollectionOptions.getDefaultInstance()) {
      Operation.optionsOf(operation)
          .mergeFrom(options)
          .clearTags()
          .addAllTags(scope.tags(key, options.getTagsList()));
    }
    return Operation.write(stored, operation);
  }

  final <R> R traced(String method, Supplier<R> call) {
    return client.nodes.tracing.trace(kind + "." + method, call::get);
  }

  /**
   * Reads the collection, or has one caller load it, by "Collections" in the client protocol.
   *
   * @param read returns null if the collection does not exist
   * @param contents converts what a loader returns to the write that stores it, and back
   * @return what was read, or else what {@code loaded} makes of the contents, which are null if
   *     empty
   */
  final <C, R, E extends Exception> R readOrLoad(
      Function<Scope, R> read,
      ValueLoader<C, E> loader,
      Contents<C> contents,
      Function<C, R> loaded)
      throws E {
    var scope = view.scope();
    var ttl = EntryOptions.duration(options.getTtlSeconds());
    var loading =
        EntryOptions.ofCollection(contents).ttl(ttl).absentTtl(ttl).tags(options.getTagsList());
    var hasRun = new AtomicBoolean();
    return client.nodes.tracing.trace(
        kind + ".get_or_load",
        () -> {
          for (int round = 1; ; round++) {
            var found = scope.has(key) ? readUnlessDown(read, scope) : null;
            if (found != null) {
              return found;
            }
            try {
              return loaded.apply(
                  new Loads(client, scope)
                      .getOrLoad(
                          key,
                          loading,
                          () -> {
                            hasRun.set(true);
                            var value = loader.load();
                            return value == null || contents.isEmpty().test(value) ? null : value;
                          }));
            } catch (WrongKind existsByNow) {
              if (hasRun.get() || round == MAX_ROUNDS) {
                throw existsByNow;
              }
            }
          }
        });
  }

  private static <R> R readUnlessDown(Function<Scope, R> read, Scope scope) {
    try {
      return read.apply(scope);
    } catch (Unavailable | DeadlineExceeded | Overloaded error) {
      return null;
    }
  }

  /** The codec of a loaded collection, whose bytes are the operation that writes it. */
  record Contents<C>(
      Predicate<C> isEmpty, Function<C, Write> toWrite, Function<CollectionOperation, C> ofWrite)
      implements ValueCodec<C> {
    /** The write that stores the entry's value, with its key, lease and options. */
    static Operation operation(SetRequest entry) {
      var write = parse(entry.getValue()).toBuilder();
      Operation.optionsOf(write)
          .setTtlSeconds(entry.getTtlSeconds())
          .addAllTags(entry.getTagsList())
          .setLeaseToken(entry.getLeaseToken());
      var field =
          write.getDescriptorForType().findFieldByNumber(write.getOperationCase().getNumber());
      var request = write.getFieldBuilder(field);
      request.setField(request.getDescriptorForType().findFieldByName("key"), entry.getKey());
      return Operation.write(entry.getKey(), write).as(Call.Kind.PLAIN);
    }

    /** Takes the result of that operation. */
    static boolean isStored(CollectionResult result) {
      var state =
          switch (result.getResultCase()) {
            case HASH_SET -> result.getHashSet().getState();
            case LIST_PUSH -> result.getListPush().getState();
            case SET_ADD -> result.getSetAdd().getState();
            default -> result.getSortedSetAdd().getState();
          };
      return CollectionWrite.of(state).done();
    }

    @Override
    public byte[] encode(C contents) {
      var operation = KeyOperation.newBuilder();
      toWrite.apply(contents).build(operation.getCollectionBuilder(), "");
      return operation.build().toByteArray();
    }

    @Override
    public C decode(byte[] bytes) {
      var contents = ofWrite.apply(parse(ByteString.copyFrom(bytes)));
      if (isEmpty.test(contents)) {
        throw new IllegalArgumentException("another kind of collection was loaded");
      }
      return contents;
    }

    private static CollectionOperation parse(ByteString bytes) {
      try {
        return KeyOperation.parseFrom(bytes).getCollection();
      } catch (InvalidProtocolBufferException error) {
        throw new UncheckedIOException(error);
      }
    }
  }

  /** Nodes would take 0 for the maximum. */
  static int checkedCount(int count) {
    if (count < 1 || count > MAX_COUNT) {
      throw new InvalidArgument("count must be 1 to 10,000, got " + count);
    }
    return count;
  }

  static int notNegative(String name, int number) {
    if (number < 0) {
      throw new InvalidArgument(name + " must not be negative, got " + number);
    }
    return number;
  }

  static List<String> names(Collection<String> names) {
    return names.stream().map(Nodes::checked).toList();
  }

  /** The part of a loaded collection that a read returns. A count of 0 means all. */
  static <T> List<T> slice(List<T> all, int first, int count) {
    int from = Math.clamp(first < 0 ? all.size() + first : first, 0, all.size());
    return new ArrayList<>(
        all.subList(from, count == 0 ? all.size() : Math.min(all.size(), from + count)));
  }
}

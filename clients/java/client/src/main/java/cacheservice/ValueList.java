package cacheservice;

import cacheservice.CacheServiceException.CollectionTooLarge;
import cacheservice.CacheServiceException.OutcomeUnknown;
import cacheservice.CacheServiceException.UndecodableValue;
import cacheservice.CollectionWrite.Popped;
import cacheservice.driver.v1.ListRangeResponse;
import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.Collection;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;

/**
 * A list of values, for recent items and simple queues. An iteration goes by position, so changes
 * at the front meanwhile repeat or skip elements.
 *
 * {@snippet :
 * var jobs = cache.list("jobs", ValueCodec.text());
 * jobs.push("resize 17");
 * var next = jobs.atFront().pop(1, Duration.ofSeconds(30)).elements();
 * }
 */
public final class ValueList<T> extends CacheCollection<ValueList<T>, T> {
  private final ValueCodec<T> codec;
  private boolean atFront;
  private int keepNewest;

  ValueList(CacheClient view, String key, ValueCodec<T> codec) {
    super(view, "list", key);
    this.codec = Objects.requireNonNull(codec);
  }

  /** Pushes and pops at the front, and not at the end. */
  public ValueList<T> atFront() {
    return with(copy -> copy.atFront = true);
  }

  /** Lets each push trim the list to this length, from the other end. */
  public ValueList<T> keepNewest(int length) {
    return with(copy -> copy.keepNewest = notNegative("keepNewest", length));
  }

  /** Adds one element. */
  public CollectionWrite push(T element) {
    return pushAll(List.of(element));
  }

  /** Adds elements one by one, all at one moment. */
  public CollectionWrite pushAll(Collection<? extends T> elements) {
    return CollectionWrite.of(
        write(
                "push",
                (operation, stored) ->
                    operation
                        .getListPushBuilder()
                        .setKey(stored)
                        .addAllElements(encoded(elements))
                        .setAtFront(atFront)
                        .setKeepNewest(keepNewest))
            .getListPush()
            .getState());
  }

  /** Removes one element, if there is any. */
  public Optional<T> pop() {
    return pop(1, Duration.ZERO).elements().stream().findFirst();
  }

  /**
   * Removes up to {@code count} elements, of 1 MiB in all or one larger one. If the list is empty,
   * it waits up to the timeout for an element, and callers are served in the order of their
   * arrival.
   *
   * <p>If the thread is interrupted or its gRPC context ends, the elements go back to the list.
   *
   * @throws UndecodableValue with the bytes of those that the codec refuses. The others go back.
   * @throws OutcomeUnknown if no node can tell the result. The elements go back if one does later.
   */
  public Popped<T> pop(int count, Duration timeout) {
    long wait = Blocking.nanos("timeout", timeout);
    var pop =
        operation(
            view.scope(),
            (operation, stored) ->
                operation
                    .getListPopBuilder()
                    .setKey(stored)
                    .setCount(checkedCount(count))
                    .setAtFront(atFront)
                    .setMaxBytes(Pops.MAX_BYTES));
    return traced("pop", () -> client.pops.pop(pop, wait, codec));
  }

  /** Returns all elements, or throws {@link CollectionTooLarge} above 100,000. */
  public List<T> range() {
    return range(0);
  }

  /** Returns the elements from a position on, where -1 is that of the last. */
  public List<T> range(int first) {
    return decoded(elements(view.scope(), "range", first, 0).getElementsList());
  }

  /** Returns up to {@code count} elements from a position on. */
  public List<T> range(int first, int count) {
    return decoded(elements(view.scope(), "range", first, checkedCount(count)).getElementsList());
  }

  /**
   * Like {@link #range()}. On a miss, one caller loads up to 10,000 elements while all others wait.
   */
  public <E extends Exception> List<T> getOrLoad(ValueLoader<List<T>, E> loader) throws E {
    return rangeOrLoad(0, 0, loader);
  }

  /** Returns only a range, although the loader returns the whole list. */
  public <E extends Exception> List<T> getOrLoad(
      int first, int count, ValueLoader<List<T>, E> loader) throws E {
    return rangeOrLoad(first, checkedCount(count), loader);
  }

  private <E extends Exception> List<T> rangeOrLoad(
      int first, int count, ValueLoader<List<T>, E> loader) throws E {
    var contents =
        new Contents<List<T>>(
            List::isEmpty,
            all ->
                (operation, stored) ->
                    operation.getListPushBuilder().setKey(stored).addAllElements(encoded(all)),
            write -> decoded(write.getListPush().getElementsList()));
    return readOrLoad(
        scope -> {
          var found = elements(scope, "range", first, count);
          return found.getSize() == 0 ? null : decoded(found.getElementsList());
        },
        loader,
        contents,
        loaded -> slice(loaded == null ? List.of() : loaded, first, count));
  }

  @Override
  public int size() {
    return elements(view.scope(), "size", Integer.MAX_VALUE, 1).getSize(); // Elements may be large.
  }

  @Override
  public Iterator<T> iterator() {
    var scope = view.scope();
    return Pages.iterator(
        0,
        first -> {
          var page =
              read(
                      scope,
                      "iterate",
                      (operation, stored, inLoader) ->
                          operation
                              .getListRangeBuilder()
                              .setKey(stored)
                              .setFirst(first)
                              .setCount(Pages.SIZE)
                              .setInLoader(inLoader))
                  .getListRange();
          return new Pages.Page<>(
              decoded(page.getElementsList()),
              page.getHasMore() ? Integer.valueOf(first + page.getElementsCount()) : null);
        });
  }

  private ListRangeResponse elements(Scope scope, String method, int first, int count) {
    return read(
            scope,
            method,
            (operation, stored, inLoader) ->
                operation
                    .getListRangeBuilder()
                    .setKey(stored)
                    .setFirst(first)
                    .setCount(count)
                    .setUnlimited(true)
                    .setInLoader(inLoader))
        .getListRange();
  }

  private List<ByteString> encoded(Collection<? extends T> elements) {
    return elements.stream()
        .map(element -> Values.encode(key, element, codec, client.compressAbove))
        .toList();
  }

  private List<T> decoded(List<ByteString> elements) {
    return elements.stream().map(element -> Values.decode(key, element, codec)).toList();
  }
}

package cacheservice;

import static cacheservice.Nodes.SECOND;

import cacheservice.v1.CacheServiceGrpc;
import cacheservice.v1.EntryInfo;
import cacheservice.v1.ScanRequest;
import io.grpc.Context;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * The entries with a prefix, in no particular order. Each iteration reads them anew, a page at a
 * time. An entry that exists during the whole iteration is listed, even if nodes fail or join.
 */
public final class Scan<T> implements Iterable<Scan.Entry<T>> {
  /**
   * One entry.
   *
   * @param value null without a codec, for an absence or a collection, and if it is undecodable
   * @param size the bytes of the value, or of a collection's elements
   * @param ttl null if the entry never expires, and zero if it is stale
   * @param collection the kind, such as {@code sorted_set}, or empty for a plain value
   */
  public record Entry<T>(
      String key,
      T value,
      long size,
      long version,
      Duration ttl,
      Duration age,
      List<String> tags,
      boolean absent,
      String collection) {}

  private final Nodes nodes;
  private final Scope scope;
  private final String prefix;
  private final ValueCodec<T> codec;
  private final ScanRequest.Builder request;
  private volatile List<String> unreachable = List.of();

  /** Without a codec, no values are read. */
  Scan(Nodes nodes, Scope scope, String prefix, ValueCodec<T> codec) {
    this.nodes = nodes;
    this.scope = scope;
    this.prefix = prefix;
    this.codec = codec;
    request =
        ScanRequest.newBuilder()
            .setPrefix(Nodes.checked(scope.scanned(prefix)))
            .setPageSize(1_000)
            .setIncludeValues(codec != null);
  }

  /** Returns the nodes whose entries may be missing so far, because no replica could stand in. */
  public List<String> unreachable() {
    return unreachable;
  }

  @Override
  public Iterator<Entry<T>> iterator() {
    return Pages.iterator("", this::page);
  }

  /** Reads the pages as the stream needs them. */
  public Stream<Entry<T>> stream() {
    return StreamSupport.stream(spliterator(), false);
  }

  private Pages.Page<String, Entry<T>> page(String token) {
    long limit = Nodes.timeLeft(Context.current(), 2 * (nodes.timeout + 10 * SECOND));
    var page =
        nodes.tracing.trace(
            "scan",
            () ->
                Blocking.await(
                    nodes.call(
                        CacheServiceGrpc.getScanMethod(),
                        request.clone().setPageToken(token).build(),
                        Call.Kind.PLAIN,
                        limit,
                        Call.DIRECT)));
    unreachable = List.copyOf(page.getUnreachableList());
    var entries =
        page.getEntriesList().stream()
            .filter(entry -> scope.lists(prefix, entry.getKey()))
            .map(this::entry)
            .toList();
    return new Pages.Page<>(
        entries, page.getNextPageToken().isEmpty() ? null : page.getNextPageToken());
  }

  private Entry<T> entry(EntryInfo entry) {
    boolean hasValue =
        codec != null && entry.hasValue() && !entry.getAbsent() && entry.getCollection().isEmpty();
    boolean expires = entry.getTtlSeconds() > 0 || entry.getExpiredSeconds() > 0;
    return new Entry<>(
        scope.namedKey(entry.getKey()),
        hasValue ? Values.valueOrNull(entry.getKey(), entry.getValue(), codec) : null,
        entry.getValueBytes(),
        entry.getVersion(),
        expires ? EntryOptions.duration(entry.getTtlSeconds()) : null,
        EntryOptions.duration(entry.getAgeSeconds()),
        entry.getTagsList().stream().map(scope::namedTag).toList(),
        entry.getAbsent(),
        entry.getCollection());
  }
}

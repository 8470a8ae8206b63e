package cacheservice;

import static java.nio.charset.StandardCharsets.UTF_8;

import cacheservice.CacheServiceException.CollectionTooLarge;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CollectionWrite.Incremented;
import cacheservice.driver.v1.CollectionOperation;
import cacheservice.driver.v1.SortedSetRangeRequest;
import cacheservice.driver.v1.SortedSetRangeResponse;
import cacheservice.driver.v1.SortedSetScoresResponse;
import cacheservice.v1.Names;
import cacheservice.v1.RankRange;
import cacheservice.v1.ScoreRange;
import cacheservice.v1.ScoreRule;
import cacheservice.v1.ScoredMember;
import cacheservice.v1.SortedSetAddRequest;
import cacheservice.v1.SortedSetRemoveRequest;
import java.util.Arrays;
import java.util.Comparator;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalInt;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/**
 * Members in the order of their scores, and then of their bytes, for feeds and leaderboards. Ranks
 * count from 0. An iteration goes by the members' bytes, and yields each that stays meanwhile once.
 *
 * {@snippet :
 * var board = cache.sortedSet("board:daily");
 * board.incr("ada", 5);
 * var top = board.highestFirst().range(0, 10);
 * }
 */
public final class SortedSet extends CacheCollection<SortedSet, SortedSet.Scored> {
  /** A member with its score. */
  public record Scored(String member, double score) {}

  /** A member with the value at its own key, which is null if there is none. */
  public record Entry<T>(String member, T value) {}

  /** Which scores {@link #add} writes. {@code GREATER} and {@code LESS} also add new members. */
  public enum OnlyIf {
    ABSENT,
    PRESENT,
    GREATER,
    LESS
  }

  private static final Comparator<Scored> ORDER =
      Comparator.<Scored>comparingDouble(each -> each.score + 0.0)
          .thenComparing(each -> each.member.getBytes(UTF_8), Arrays::compareUnsigned);

  private ScoreRule rule = ScoreRule.SCORE_RULE_UNSPECIFIED;
  private int keepHighest;
  private int keepLowest;
  private boolean highestFirst;
  private boolean lowestFirst;

  SortedSet(CacheClient view, String key) {
    super(view, "sorted_set", key);
  }

  /** Lets {@link #add} write only some scores. */
  public SortedSet onlyIf(OnlyIf condition) {
    return with(copy -> copy.rule = ScoreRule.valueOf("SCORE_RULE_IF_" + condition));
  }

  /**
   * Lets {@link #add} and {@link #incr} trim the set to so many members with the highest scores.
   */
  public SortedSet keepHighest(int size) {
    return with(copy -> copy.keepHighest = notNegative("keepHighest", size));
  }

  /** Lets {@link #add} and {@link #incr} trim the set to so many members with the lowest scores. */
  public SortedSet keepLowest(int size) {
    return with(copy -> copy.keepLowest = notNegative("keepLowest", size));
  }

  /** Counts ranks from the highest score. That is the default only for {@link #entries}. */
  public SortedSet highestFirst() {
    return ordered(true);
  }

  /** Counts ranks from the lowest score, also in {@link #entries}. */
  public SortedSet lowestFirst() {
    return ordered(false);
  }

  private SortedSet ordered(boolean isFalling) {
    return with(copy -> {
      copy.highestFirst = isFalling;
      copy.lowestFirst = !isFalling;
    });
  }

  /** Adds a member, or changes its score. */
  public CollectionWrite add(String member, double score) {
    return add(Map.of(member, score));
  }

  /** Adds members, or changes their scores, all at one moment. */
  public CollectionWrite add(Map<String, Double> scores) {
    var response =
        write(
                "add",
                (operation, stored) ->
                    addTo(operation, stored, scores)
                        .setRule(rule)
                        .setKeepHighest(keepHighest)
                        .setKeepLowest(keepLowest))
            .getSortedSetAdd();
    return CollectionWrite.of(response.getState(), response.getAdded(), response.getChanged(), 0);
  }

  private static SortedSetAddRequest.Builder addTo(
      CollectionOperation.Builder operation, String stored, Map<String, Double> scores) {
    var request = operation.getSortedSetAddBuilder().setKey(stored);
    scores.forEach((member, score) ->
        request.addMembers(
            ScoredMember.newBuilder().setMember(Nodes.checked(member)).setScore(score)));
    return request;
  }

  /** Adds to the score of a member, which starts at 0. */
  public Incremented<Double> incr(String member, double delta) {
    var response =
        write(
                "incr",
                (operation, stored) ->
                    operation
                        .getSortedSetIncrementBuilder()
                        .setKey(stored)
                        .setMember(Nodes.checked(member))
                        .setDelta(delta)
                        .setKeepHighest(keepHighest)
                        .setKeepLowest(keepLowest))
            .getSortedSetIncrement();
    return new Incremented<>(response.getScore(), CollectionWrite.of(response.getState()));
  }

  /** Removes members. */
  public CollectionWrite remove(String... members) {
    return removeOnce(
        view.scope(),
        "remove",
        SortedSetRemoveRequest.newBuilder()
            .setMembers(Names.newBuilder().addAllNames(names(List.of(members)))));
  }

  /**
   * Removes {@code count} members from a rank on. A long range goes as in {@link #removeScores}.
   */
  public CollectionWrite removeRanks(int first, int count) {
    if (count < 1) {
      throw new InvalidArgument("count must be at least 1, got " + count);
    }
    var ranks = RankRange.newBuilder().setFirst(notNegative("first", first)).setCount(count);
    return removeRange(
        "remove_ranks",
        SortedSetRemoveRequest.newBuilder().setRanks(ranks).setHighestFirst(highestFirst));
  }

  /**
   * Removes the members with scores from {@code low} to {@code high}. Over 10,000 may take several
   * writes, and so throw {@link CollectionTooLarge} with a version or an idempotency key.
   */
  public CollectionWrite removeScores(double low, double high) {
    return removeRange(
        "remove_scores", SortedSetRemoveRequest.newBuilder().setScores(between(low, high)));
  }

  private CollectionWrite removeRange(String method, SortedSetRemoveRequest.Builder request) {
    var scope = view.scope();
    try {
      return removeOnce(scope, method, request);
    } catch (CollectionTooLarge error) {
      if (options.hasIfVersion() || !options.getIdempotencyKey().isEmpty()) {
        throw error;
      }
    }
    int ranks = request.getRanks().getCount();
    for (int removed = 0; ; ) {
      var last = removeOnce(scope, method, request.setLimit(Pages.SIZE));
      removed += last.removed();
      if (last.removed() < Pages.SIZE || removed == ranks) {
        return new CollectionWrite(
            last.done() || removed > 0, last.version(), last.size(), 0, 0, removed);
      }
      if (request.hasRanks()) {
        request.getRanksBuilder().setCount(ranks - removed);
      }
    }
  }

  private CollectionWrite removeOnce(
      Scope scope, String method, SortedSetRemoveRequest.Builder request) {
    var response =
        write(
                scope,
                method,
                (operation, stored) -> operation.setSortedSetRemove(request.setKey(stored)))
            .getSortedSetRemove();
    return CollectionWrite.of(response.getState(), 0, 0, response.getRemoved());
  }

  /** Returns all members, or throws {@link CollectionTooLarge} above 100,000. */
  public List<Scored> range() {
    return range(0);
  }

  /** Returns the members from a rank on. */
  public List<Scored> range(int first) {
    return scored(find(view.scope(), "range", ranks(first, 0)));
  }

  /** Returns up to {@code count} members from a rank on. */
  public List<Scored> range(int first, int count) {
    return scored(find(view.scope(), "range", ranks(first, checkedCount(count))));
  }

  /** Returns the members with scores from {@code low} to {@code high}, which may be infinite. */
  public List<Scored> rangeByScore(double low, double high) {
    return scored(find(view.scope(), "range_by_score", ranks(0, 0).setScores(between(low, high))));
  }

  /** Leaves out the first {@code offset} of those members, and returns up to {@code count}. */
  public List<Scored> rangeByScore(double low, double high, int offset, int count) {
    return scored(
        find(
            view.scope(),
            "range_by_score",
            ranks(0, checkedCount(count))
                .setScores(between(low, high))
                .setOffset(notNegative("offset", offset))));
  }

  /**
   * Returns a feed with its posts: a range of members, by default from the highest score, each with
   * the value at the key {@code prefix + member}. Without tenants, that is one call.
   */
  public <T> List<Entry<T>> entries(String prefix, ValueCodec<T> codec, int first, int count) {
    var scope = view.scope();
    var request =
        ranks(first, checkedCount(count)).setHighestFirst(!lowestFirst).setWithoutScores(true);
    if (scope == Scope.PLAIN) {
      request.setValuesUnder(Nodes.checked(prefix));
    }
    var found = find(scope, "entries", request);
    var members = found.getMembersList();
    var missing = Set.copyOf(found.getMissingList());
    // Those with an error have mostly not fitted into the response.
    var unread =
        scope == Scope.PLAIN
            ? found.getErrorsList().stream()
                .map(error -> members.get(error.getIndex()))
                .collect(Collectors.toSet())
            : Set.copyOf(members);
    Map<String, T> others =
        unread.isEmpty()
            ? Map.of()
            : view.getAll(scope, unread.stream().map(member -> prefix + member).toList(), codec);
    return IntStream.range(0, members.size())
        .mapToObj(i -> {
          var member = members.get(i);
          if (unread.contains(member)) {
            return new Entry<>(member, others.get(prefix + member));
          }
          return new Entry<>(
              member,
              missing.contains(i)
                  ? null
                  : Values.valueOrNull(prefix + member, found.getValues(i), codec));
        })
        .toList();
  }

  /**
   * Like {@link #range()}. On a miss, one caller loads up to 10,000 members while all others wait.
   */
  public <E extends Exception> List<Scored> getOrLoad(ValueLoader<Map<String, Double>, E> loader)
      throws E {
    return rangeOrLoad(0, 0, loader);
  }

  /** Returns only a range, although the loader returns the whole set. */
  public <E extends Exception> List<Scored> getOrLoad(
      int first, int count, ValueLoader<Map<String, Double>, E> loader) throws E {
    return rangeOrLoad(first, checkedCount(count), loader);
  }

  private <E extends Exception> List<Scored> rangeOrLoad(
      int first, int count, ValueLoader<Map<String, Double>, E> loader) throws E {
    var request = ranks(first, count);
    var contents =
        new Contents<Map<String, Double>>(
            Map::isEmpty,
            all -> (operation, stored) -> addTo(operation, stored, all),
            write ->
                write.getSortedSetAdd().getMembersList().stream()
                    .collect(
                        Collectors.toMap(
                            ScoredMember::getMember, ScoredMember::getScore, (_, last) -> last)));
    return readOrLoad(
        scope -> {
          var found = find(scope, "range", request);
          return found.getSize() == 0 ? null : scored(found);
        },
        loader,
        contents,
        loaded ->
            loaded == null
                ? List.of()
                : slice(
                    loaded.entrySet().stream()
                        .map(each -> new Scored(each.getKey(), each.getValue()))
                        .sorted(highestFirst ? ORDER.reversed() : ORDER)
                        .toList(),
                    first,
                    count));
  }

  /** Returns the scores of those of the members that are in the set. */
  public Map<String, Double> scores(String... members) {
    var found = scoresOf("scores", members);
    var scores = new LinkedHashMap<String, Double>();
    for (int i = 0; i < found.getScoresCount(); i++) {
      if (found.getScores(i).getFound()) {
        scores.put(members[i], found.getScores(i).getScore());
      }
    }
    return scores;
  }

  /** Returns how many members are before this one, if it is in the set. */
  public OptionalInt rank(String member) {
    var found = scoresOf("rank", member);
    if (found.getScoresCount() == 0 || !found.getScores(0).getFound()) {
      return OptionalInt.empty();
    }
    int rank = found.getScores(0).getRank();
    return OptionalInt.of(highestFirst ? found.getSize() - 1 - rank : rank);
  }

  /** Returns how many members have scores from {@code low} to {@code high}. */
  public int count(double low, double high) {
    return find(
            view.scope(),
            "count",
            SortedSetRangeRequest.newBuilder().setScores(between(low, high)).setLimit(1))
        .getMatching();
  }

  @Override
  public int size() {
    return find(view.scope(), "size", ranks(0, 1)).getSize();
  }

  @Override
  public Iterator<Scored> iterator() {
    var scope = view.scope();
    return Pages.iterator(
        "",
        after -> {
          var page =
              find(
                  scope,
                  "iterate",
                  SortedSetRangeRequest.newBuilder().setAfter(after).setLimit(Pages.SIZE));
          return new Pages.Page<>(
              scored(page), page.getHasMore() ? page.getMembersList().getLast() : null);
        });
  }

  private SortedSetRangeRequest.Builder ranks(int first, int count) {
    var request =
        SortedSetRangeRequest.newBuilder()
            .setHighestFirst(highestFirst)
            .setUnlimited(true)
            .setLimit(count);
    return first == 0
        ? request
        : request.setRanks(RankRange.newBuilder().setFirst(notNegative("first", first)));
  }

  private SortedSetRangeResponse find(
      Scope scope, String method, SortedSetRangeRequest.Builder request) {
    return read(
            scope,
            method,
            (operation, stored, inLoader) ->
                operation.setSortedSetRange(request.setKey(stored).setInLoader(inLoader)))
        .getSortedSetRange();
  }

  private SortedSetScoresResponse scoresOf(String method, String... members) {
    return read(
            method,
            (operation, stored, inLoader) ->
                operation
                    .getSortedSetScoresBuilder()
                    .setKey(stored)
                    .addAllMembers(names(List.of(members)))
                    .setInLoader(inLoader))
        .getSortedSetScores();
  }

  private static List<Scored> scored(SortedSetRangeResponse found) {
    return IntStream.range(0, found.getMembersCount())
        .mapToObj(i -> new Scored(found.getMembers(i), found.getScores(i)))
        .toList();
  }

  private static ScoreRange.Builder between(double low, double high) {
    return ScoreRange.newBuilder().setMin(low).setMax(high);
  }
}

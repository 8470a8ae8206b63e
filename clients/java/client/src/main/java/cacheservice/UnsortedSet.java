package cacheservice;

import cacheservice.CacheServiceException.CollectionTooLarge;
import cacheservice.driver.v1.SetMembersResponse;
import cacheservice.v1.SetCombination;
import java.util.Collection;
import java.util.Comparator;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Gatherers;
import java.util.stream.Stream;

/**
 * A set of members, such as a user's followers. An iteration yields them in the order of their
 * bytes, and each that stays meanwhile once.
 */
public final class UnsortedSet extends CacheCollection<UnsortedSet, String> {
  UnsortedSet(CacheClient view, String key) {
    super(view, "unsorted_set", key);
  }

  /** Adds members. */
  public CollectionWrite add(String... members) {
    var response = write("add", writeOf(List.of(members))).getSetAdd();
    return CollectionWrite.of(response.getState(), response.getAdded(), 0, 0);
  }

  private static Write writeOf(Collection<String> members) {
    return (operation, stored) ->
        operation.getSetAddBuilder().setKey(stored).addAllMembers(names(members));
  }

  /** Removes members. */
  public CollectionWrite remove(String... members) {
    var response =
        write(
                "remove",
                (operation, stored) ->
                    operation
                        .getSetRemoveBuilder()
                        .setKey(stored)
                        .addAllMembers(names(List.of(members))))
            .getSetRemove();
    return CollectionWrite.of(response.getState(), 0, 0, response.getRemoved());
  }

  /** Returns whether the member is in the set. */
  public boolean contains(String member) {
    return !among(view.scope(), "contains", List.of(member)).isEmpty();
  }

  /** Returns those of the members that are in the set. */
  public Set<String> containsMany(Collection<String> members) {
    return among(view.scope(), "contains_many", members);
  }

  private Set<String> among(Scope scope, String method, Collection<String> members) {
    var wanted = names(members);
    var found = new LinkedHashSet<String>();
    if (wanted.isEmpty()) {
      return found;
    }
    var response =
        read(
                scope,
                method,
                (operation, stored, inLoader) ->
                    operation
                        .getSetContainsBuilder()
                        .setKey(stored)
                        .addAllMembers(wanted)
                        .setInLoader(inLoader))
            .getSetContains();
    for (int i = 0; i < response.getFoundCount(); i++) {
      if (response.getFound(i)) {
        found.add(wanted.get(i));
      }
    }
    return found;
  }

  /** Returns all members. Beyond 10,000, they are read in pages, and so not at one moment. */
  public Set<String> members() {
    return members(view.scope());
  }

  private Set<String> members(Scope scope) {
    var members = new LinkedHashSet<String>();
    for (var after = ""; ; after = members.getLast()) {
      var page = page(scope, "members", after, 0);
      members.addAll(page.getMembersList());
      if (page.getSize() == 0) {
        members.clear();
      } // It has disappeared between two pages.
      if (!page.getHasMore()) {
        return members;
      }
    }
  }

  /** Like {@link #members}. On a miss, one caller loads up to 10,000 while all others wait. */
  public <E extends Exception> Set<String> getOrLoad(ValueLoader<Collection<String>, E> loader)
      throws E {
    var contents =
        new Contents<Collection<String>>(
            Collection::isEmpty, UnsortedSet::writeOf, write -> write.getSetAdd().getMembersList());
    return readOrLoad(
        scope -> {
          var found = members(scope);
          return found.isEmpty() ? null : found;
        },
        loader,
        contents,
        loaded -> new LinkedHashSet<>(loaded == null ? List.of() : loaded));
  }

  /** Returns up to {@code count} different members, chosen at random. */
  public List<String> random(int count) {
    return List.copyOf(
        read(
                "random",
                (operation, stored, inLoader) ->
                    operation
                        .getSetMembersBuilder()
                        .setKey(stored)
                        .setLimit(checkedCount(count))
                        .setAtRandom(true)
                        .setInLoader(inLoader))
            .getSetMembers()
            .getMembersList());
  }

  /**
   * Returns the members of this set and of up to 99 others. All keys need one hash tag, as in
   * {@code {user:1}:liked}. Large sets are combined from their pages, and so not at one moment.
   */
  public Set<String> union(String... keys) {
    var scope = view.scope();
    var others = Stream.of(keys).map(view::unsortedSet).toList();
    return combined(scope, "union", others, SetCombination.SET_COMBINATION_ANY)
        .orElseGet(() -> {
          var members = members(scope);
          others.forEach(other -> members.addAll(other.members(scope)));
          return members;
        });
  }

  /** Returns the members that this set shares with all the others. See {@link #union}. */
  public Set<String> intersection(String... keys) {
    var scope = view.scope();
    var others = Stream.of(keys).map(view::unsortedSet).toList();
    return combined(scope, "intersection", others, SetCombination.SET_COMBINATION_ALL)
        .orElseGet(() -> {
          var sizes =
              Stream.concat(Stream.of(this), others.stream())
                  .collect(
                      Collectors.toMap(
                          set -> set, set -> set.page(scope, "size", "", 1).getSize()));
          var sets = sizes.keySet().stream().sorted(Comparator.comparing(sizes::get)).toList();
          var members = sets.getFirst().members(scope);
          for (var other : sets.subList(1, sets.size())) {
            members =
                members.stream()
                    .gather(Gatherers.windowFixed(Pages.SIZE))
                    .flatMap(part -> other.among(scope, "contains_many", part).stream())
                    .collect(Collectors.toCollection(LinkedHashSet::new));
          }
          return members;
        });
  }

  /** Is empty if no node can combine the sets. */
  private Optional<Set<String>> combined(
      Scope scope, String method, List<UnsortedSet> others, SetCombination how) {
    if (!scope.has(key) || !others.stream().allMatch(other -> scope.has(other.key))) {
      return Optional.empty();
    }
    try {
      var found =
          read(
                  scope,
                  method,
                  (operation, stored, inLoader) ->
                      operation
                          .getSetCombineBuilder()
                          .addKeys(stored)
                          .addAllKeys(others.stream().map(other -> scope.key(other.key)).toList())
                          .setCombination(how)
                          .setInLoader(inLoader))
              .getSetCombine();
      return found.getHasMore()
          ? Optional.empty()
          : Optional.of(new LinkedHashSet<>(found.getMembersList()));
    } catch (CollectionTooLarge error) {
      return Optional.empty();
    }
  }

  @Override
  public int size() {
    return page(view.scope(), "size", "", 1).getSize();
  }

  @Override
  public Iterator<String> iterator() {
    var scope = view.scope();
    return Pages.iterator(
        "",
        after -> {
          var page = page(scope, "iterate", after, Pages.SIZE);
          return new Pages.Page<>(
              page.getMembersList(), page.getHasMore() ? page.getMembersList().getLast() : null);
        });
  }

  private SetMembersResponse page(Scope scope, String method, String after, int limit) {
    return read(
            scope,
            method,
            (operation, stored, inLoader) ->
                operation
                    .getSetMembersBuilder()
                    .setKey(stored)
                    .setAfter(after)
                    .setLimit(limit)
                    .setInLoader(inLoader))
        .getSetMembers();
  }
}

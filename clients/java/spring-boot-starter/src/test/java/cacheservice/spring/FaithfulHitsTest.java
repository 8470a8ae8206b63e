package cacheservice.spring;

import static java.lang.String.CASE_INSENSITIVE_ORDER;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import cacheservice.CacheClient;
import cacheservice.Uncached;
import cacheservice.spring.shop.Owner;
import com.google.common.collect.ImmutableList;
import com.google.common.collect.Lists;
import java.math.BigDecimal;
import java.time.DayOfWeek;
import java.time.LocalDate;
import java.util.AbstractMap;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.EnumMap;
import java.util.EnumSet;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;
import kotlin.Lazy;
import kotlin.LazyKt;
import kotlin.Metadata;
import kotlin.collections.MapsKt;
import org.junit.jupiter.api.Test;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.data.domain.PageImpl;
import org.springframework.data.domain.PageRequest;
import org.springframework.util.LinkedCaseInsensitiveMap;

/** A hit behaves like the method's own result, or the value is not cached. */
class FaithfulHitsTest {
  static class Access {
    static final Access DENIED = new Access("denied");
    static final Access SPECIAL = new Access("special") {};
    final String name;

    Access(String name) {
      this.name = name;
    }
  }

  static final class Elsewhere {
    static final Access GUEST = new Access("guest");
  }

  static final class Singleton {
    static final Singleton INSTANCE = new Singleton();

    Object readResolve() {
      return INSTANCE;
    }
  }

  static final class Interned {
    static final Map<String, Interned> ALL = new ConcurrentHashMap<>();
    static Interned lazyOne;
  }

  record Decision(Access access, List<Access> others) {}

  static final class Name {
    final String text;
    transient int hash;
    transient String upper;
    transient String secret;

    Name(String text) {
      this.text = text;
    }

    String getUpper() {
      return upper != null ? upper : (upper = text.toUpperCase());
    }

    @Override
    public int hashCode() {
      return hash != 0 ? hash : (hash = text.hashCode());
    }

    @Override
    public boolean equals(Object other) {
      return other instanceof Name that && text.equals(that.text);
    }
  }

  static final class Person {
    final String first;
    final transient Lazy<String> greeting;
    final transient Object lock = new Object();
    final transient ReentrantLock guard = new ReentrantLock();

    Person(String first) {
      this(first, "Hello");
    }

    Person(String first, String word) {
      this.first = first;
      greeting = LazyKt.lazy(() -> word + " " + this.first);
    }

    String getGreeting() {
      return greeting.getValue();
    }
  }

  static final class Team {
    final List<Object> members = new ArrayList<>();
    final List<Object> view = Collections.unmodifiableList(members);
  }

  static final class Headers extends AbstractMap<String, Integer> {
    final Map<String, Integer> all = new HashMap<>(Map.of("tea", 3));

    @Override
    public boolean containsKey(Object key) {
      return all.containsKey(key.toString().toLowerCase());
    }

    @Override
    public Set<Entry<String, Integer>> entrySet() {
      return all.entrySet();
    }
  }

  static final class Rates {
    static final Rates CURRENT = new Rates();
    final Map<String, List<Integer>> byCurrency = new HashMap<>();
    int version;
  }

  /** This is how Kotlin compiles an object with a property. */
  @Metadata
  static final class Limits {
    static final Limits INSTANCE = new Limits();
    static int max;
  }

  record Cart(List<String> lines) {
    Cart {
      lines.add("shipping");
    }
  }

  static class Values {
    @Cacheable(cacheNames = "values", key = "#id")
    public Object get(UUID id, Supplier<Object> method) {
      return method.get();
    }
  }

  private final ValueFormat format =
      new ValueFormat(List.of("cacheservice.spring"), getClass().getClassLoader(), null);

  @SuppressWarnings("unchecked")
  private <T> T hit(T value) {
    return (T) format.decode(format.encode(value));
  }

  private void assertRefused(Object... values) {
    for (Object value : values) {
      assertThatThrownBy(() -> format.encode(List.of(value)), "%s", value.getClass())
          .hasMessageContaining("cannot contain");
    }
  }

  @Test
  void constantsComeBackAsThemselves() {
    for (Object each :
        List.of(Access.DENIED, Access.SPECIAL, Elsewhere.GUEST, Singleton.INSTANCE)) {
      assertThat(hit(each)).isSameAs(each);
    }
    var decision = hit(new Decision(Access.DENIED, List.of(new Access("denied"), Elsewhere.GUEST)));
    assertThat(decision.access()).isSameAs(Access.DENIED);
    assertThat(decision.others().getFirst())
        .isNotSameAs(Access.DENIED)
        .extracting("name")
        .isEqualTo("denied");
    assertThat(decision.others().getLast()).isSameAs(Elsewhere.GUEST);
  }

  @Test
  void constantsInAnotherStateAreMisses() {
    List<Object> constants = List.of(Rates.CURRENT, Limits.INSTANCE);
    for (Runnable change :
        List.<Runnable>of(
            () -> Rates.CURRENT.version++,
            () -> Rates.CURRENT.byCurrency.put("EUR", new ArrayList<>()),
            () -> Rates.CURRENT.byCurrency.get("EUR").add(2),
            () -> Limits.max++)) {
      byte[] entry = format.encode(constants);
      assertThat(format.decode(entry)).isEqualTo(constants);
      change.run();
      assertThatThrownBy(() -> format.decode(entry)).hasMessageContaining("has changed");
    }
  }

  @Test
  void constructorsThatWouldChangeCollectionsAgainAreRefused() {
    assertRefused(new Cart(new ArrayList<>()));
  }

  @Test
  void wrappedListsOfAnyClassAndEmptyEnumMapsHit() {
    for (Object each :
        List.of(
            Collections.unmodifiableList(ImmutableList.of(1, 2)),
            Collections.unmodifiableList(Lists.transform(List.of(1), number -> number + 1)),
            Collections.unmodifiableMap(new EnumMap<>(DayOfWeek.class)))) {
      assertThat(hit(each)).isEqualTo(each);
    }
    var days = hit(new EnumMap<DayOfWeek, Integer>(DayOfWeek.class));
    assertThat(days.put(DayOfWeek.MONDAY, 1)).isNull();
  }

  @Test
  void instancesThatTheirClassKeepsAreRefused() {
    Interned.lazyOne = new Interned();
    assertRefused(Interned.ALL.computeIfAbsent("a", _ -> new Interned()), Interned.lazyOne);
    assertThat(hit(new Interned())).isNotNull();
  }

  @Test
  void transientFieldsThatCopiesRestoreAreHarmless() {
    var name = new Name("ada");
    assertThat(hit(Set.of(name))).containsExactly(name);
    name.hashCode();
    name.getUpper();
    assertThat(hit(name).getUpper()).isEqualTo("ADA");
    var person = new Person("Ada");
    assertThat(hit(person).getGreeting()).isEqualTo(person.getGreeting());
    assertThat(hit(person).getGreeting()).as("once it is initialized").isEqualTo("Hello Ada");
  }

  @Test
  void transientFieldsThatWouldBeLostAreRefused() {
    var name = new Name("ada");
    name.secret = "password";
    assertRefused(name, new Person("Ada", "Hi"));
  }

  @Test
  void mapsFindTheirKeysAsBefore() {
    for (Map<String, Integer> map :
        List.<Map<String, Integer>>of(
            new LinkedCaseInsensitiveMap<>(), new TreeMap<>(CASE_INSENSITIVE_ORDER))) {
      map.put("PRICE", 3);
      for (var each :
          List.of(
              map,
              Collections.unmodifiableMap(map),
              Collections.unmodifiableMap(Collections.synchronizedMap(map)))) {
        assertThat(hit(each).get("price")).isEqualTo(3);
      }
    }
    var words = new TreeSet<>(CASE_INSENSITIVE_ORDER);
    words.add("Tea");
    assertThat(hit(Collections.unmodifiableCollection(words)).contains("TEA")).isTrue();
    assertThat(hit(Collections.unmodifiableMap(new Headers())).containsKey("TEA")).isTrue();
  }

  @Test
  void mapsKeepTheirOrderOfAccess() {
    var recent = new LinkedHashMap<String, Integer>(4, 1, true);
    recent.put("a", 1);
    recent.put("b", 2);
    for (Map<String, Integer> copy :
        List.of(hit(recent), hit(Collections.synchronizedMap(recent)))) {
      copy.get("a");
      assertThat(copy.keySet()).containsExactly("b", "a");
    }
  }

  @Test
  void wrappersStayViewsAlsoInCycles() {
    var team = new Team();
    team.members.add(team);
    var copy = (Team) hit(team.view).getFirst();
    copy.members.add("Ada");
    assertThat(copy.view).containsExactly(copy, "Ada");
    for (Collection<?> each : List.of(copy.view, hit(List.of(1)), hit(Set.of(1)))) {
      assertThatThrownBy(each::clear).isInstanceOf(UnsupportedOperationException.class);
    }
  }

  @Test
  void collectionsWithOtherBehaviourAreRefused() {
    Map<String, Integer> defaulting =
        new HashMap<>() {
          @Override
          public Integer get(Object key) {
            return getOrDefault(key, 0);
          }
        };
    var identities = new IdentityHashMap<>(Map.of(1, 1));
    for (Map<?, ?> map :
        List.of(MapsKt.withDefault(Map.of("tea", 3), _ -> 0), defaulting, identities)) {
      assertRefused(map, Collections.unmodifiableMap(map), Collections.synchronizedMap(map));
    }
    assertRefused(
        identities.keySet(), new Headers().keySet(), Collections.asLifoQueue(new ArrayDeque<>()));
  }

  /**
   * These are entries of the starter that did not know of constants, transient fields and wrappers.
   */
  @Test
  void earlierEntriesAreRightOrUndecodable() {
    assertThat(
            format.decode(
                HexFormat.of()
                    .parseHex(
                        "02005eca01006a6176612e7574696c2e41727261794c6973f401000101016a6176612e"
                            + "7574696c2e486173684d61f001000203017465e10206")))
        .isEqualTo(List.of(Map.of("tea", 3)));
    for (String entry :
        List.of(
            "02005eca01006361636865736572766963652e737072696e672e466169746866756c48"
                + "69747354657374244163636573f3017cf72e066d8e92b4030164656e6965e4",
            "02005eca01006361636865736572766963652e737072696e672e466169746866756c48"
                + "69747354657374244e616de501835d4f40fcb8a88103018261",
            "02005eca01006a6176612e7574696c2e436f6c6c656374696f6e7324556e6d6f646966"
                + "6961626c654d61f0010002030182410202")) {
      assertThatThrownBy(() -> format.decode(HexFormat.of().parseHex(entry)))
          .hasMessageMatching(".*(does not say|have changed).*");
    }
  }

  @Test
  void ordinaryValuesHitAndOthersAreCounted() {
    List<Object> ordinary =
        List.of(
            new GuideTest.User(1, "Ada"),
            new Owner(1, "Ada", null),
            new Name("Ada"),
            Access.DENIED,
            new BigDecimal("1.50"),
            LocalDate.EPOCH,
            List.of(Optional.of(1)),
            new PageImpl<>(List.of("a"), PageRequest.of(0, 1), 9),
            Map.of("a", 1).keySet(),
            new HashMap<>(Map.of("a", 1)).values(),
            Collections.unmodifiableMap(Map.of("a", 1)),
            Collections.unmodifiableSet(EnumSet.of(DayOfWeek.MONDAY)),
            Collections.unmodifiableList(Collections.emptyList()),
            Collections.newSetFromMap(new ConcurrentHashMap<>()),
            Collections.emptySortedMap(),
            Collections.checkedList(new ArrayList<>(), String.class),
            Collections.unmodifiableList(new ArrayList<>(List.of(1)).subList(0, 1)));
    new ApplicationContextRunner()
        .withUserConfiguration(CachingTest.Application.class, Values.class)
        .withPropertyValues(
            "cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s")
        .withPropertyValues("cacheservice.allowed-packages=cacheservice.spring")
        .run(context -> {
          var counts = new CopyOnWriteArrayList<Uncached.Count>();
          context.getBean(CacheClient.class).observeUncached(counts::add);
          var values = context.getBean(Values.class);
          assertThat(ordinary).allMatch(value -> runsOfTwoCalls(values, value) == 1);
          assertThat(runsOfTwoCalls(values, new Person("Ada", "Hi"))).isEqualTo(2);
          assertThat(counts)
              .map(count -> count.reason().label() + " " + count.calls())
              .containsExactly("unstorable 2");
        });
  }

  private static int runsOfTwoCalls(Values values, Object value) {
    var id = UUID.randomUUID();
    var runs = new AtomicInteger();
    for (int i = 0; i < 2; i++) {
      values.get(
          id,
          () -> {
            runs.incrementAndGet();
            return value;
          });
    }
    return runs.get();
  }
}

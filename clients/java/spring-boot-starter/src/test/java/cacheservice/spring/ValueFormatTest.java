package cacheservice.spring;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.math.BigDecimal;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.*;
import java.util.*;
import java.util.concurrent.*;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.core.ResolvableType;
import org.springframework.data.domain.*;

class ValueFormatTest {
  enum Plan { PRO { }, FREE }
  private record Order(long id, Plan plan, List<String> lines, Optional<Instant> paid) {}

  private record Html(String text) {
    Html { text = text.replace("&", "&amp;"); }
  }

  private record Card(String number, List<String> holders) {
    Card { holders = List.copyOf(holders); }
    @Override public String number() { return "****"; }
  }

  static final class Interned {
    Object readResolve() { return this; }
  }

  /** It is not Serializable, has no default constructor, and hashes a field that a cycle reaches late. */
  static final class Member {
    final Collection<Member> club;
    final List<String> names;

    Member(Collection<Member> club, String name) {
      this.club = club;
      this.names = List.of(name);
      club.add(this);
    }

    @Override public int hashCode() { return Objects.hashCode(names); }
    @Override public boolean equals(Object other) { return other instanceof Member that && Objects.equals(names, that.names); }
  }

  private final ValueFormat format = format(getClass().getClassLoader(), "cacheservice.spring");

  private static ValueFormat format(ClassLoader loader, String... packages) {
    return new ValueFormat(List.of(packages), loader, null);
  }

  private static List<Object> values() {
    return List.of(
        "\ud800 é", 1, 1L, -0.0, new BigDecimal("1.50"), UUID.randomUUID(), Plan.PRO, DayOfWeek.MONDAY, new int[] {1},
        new Plan[] {Plan.PRO, null}, Locale.forLanguageTag("zh-Hans-CN"), ZonedDateTime.now(ZoneId.of("Europe/Paris")),
        java.sql.Timestamp.from(Instant.ofEpochSecond(1, 1)), new Date(), new java.sql.Date(1), new java.sql.Time(1), java.net.URI.create("a:b"),
        Currency.getInstance("EUR"), BitSet.valueOf(new long[] {5}), OptionalInt.of(1), OffsetDateTime.now(), Duration.ofNanos(1),
        YearMonth.now(), ZoneId.of("Europe/Paris"), new java.math.BigInteger("9".repeat(30)), Optional.empty(), List.of(), Set.of(1), Map.of(1, 2),
        Arrays.asList(1, null), Collections.unmodifiableList(List.of(1, 2).subList(0, 1)), Collections.singletonMap(null, null),
        EnumSet.of(Plan.PRO), new EnumMap<>(Map.of(Plan.FREE, 1)), new TreeMap<>(Map.of("a", 1)),
        new Order(1, Plan.PRO, List.of("tea"), Optional.of(Instant.EPOCH)), Page.empty(),
        ZonedDateTime.parse("2026-10-25T02:30+01:00[Europe/Paris]"), new Card("1234", List.of("Ada")), new Html("tea"),
        new PageImpl<>(List.of("a"), PageRequest.of(2, 1, Sort.by("name").descending()), 9), new SliceImpl<>(List.of(1)));
  }

  @Test
  void valuesComeBackEqual() {
    for (Object value : values()) assertThat(format.decode(format.encode(value))).isEqualTo(value);
  }

  @Test
  void aSetInACycleFindsItsMembers() {
    var ada = new Member(new HashSet<>(), "Ada");
    var bob = new Member(ada.club, "Bob");
    var copy = (Member) format.decode(format.encode(ada));
    assertThat(copy.club.contains(ada) && copy.club.contains(bob)).isTrue();
    assertThat(copy.club).hasSize(2).allMatch(member -> member.club == copy.club);
  }

  @Test
  void whatWouldComeBackChangedIsRefused() {
    var cyclic = new Order(1, null, new ArrayList<>(), null);
    ((List<Object>) (List<?>) cyclic.lines()).add(cyclic);
    Runnable lambda = () -> {};
    for (Object value : List.of(cyclic, lambda, new IdentityHashMap<>(), new TreeSet<>(Comparator.comparing(String::length)), new ArrayList<>() {})) {
      assertThatThrownBy(() -> format.codec(ResolvableType.NONE).encode(value)).isInstanceOf(RuntimeException.class);
    }
  }

  @Test
  void whatOnlyLooksLikePlainDataIsRefused() {
    var headers = Collections.unmodifiableMap(new TreeMap<>(Comparator.comparing(String::length)));
    Set<Html> twins = Collections.newSetFromMap(new IdentityHashMap<>());
    Collections.addAll(twins, new Html("tea"), new Html("tea"));
    for (Object value : List.of(new Html("a&b"), new Interned(), headers, twins, new ArrayBlockingQueue<>(1))) {
      assertThatThrownBy(() -> format.codec(ResolvableType.NONE).encode(value), "%s", value.getClass())
          .isInstanceOf(RuntimeException.class);
    }
  }

  @Test
  void collectionsKeepTheirClassAndTheirWayOfFindingMembers() {
    for (Object value : List.of(new Stack<>(), new CopyOnWriteArrayList<>(), new Hashtable<>(), new ConcurrentSkipListMap<>())) {
      assertThat(format.decode(format.encode(value))).hasSameClassAs(value);
    }
    var prices = Collections.unmodifiableSet(new TreeSet<>(Set.of(new BigDecimal("1.0"))));
    assertThat(((Set<?>) format.decode(format.encode(prices))).contains(BigDecimal.ONE)).isTrue();
  }

  @Test
  void anEntryCannotNameOtherClasses() {
    byte[] entry = format.encode(List.of(new Order(1, null, null, null)));
    assertThatThrownBy(() -> format(getClass().getClassLoader(), "cacheservice.spr").decode(entry))
        .hasMessageContaining("cacheservice.allowed-packages");
    for (Object value : List.of(String.class, new java.io.File("/"), new java.util.concurrent.atomic.AtomicReference<>())) {
      assertThatThrownBy(() -> format.encode(value)).hasMessageContaining("cannot contain");
    }
  }

  @Test
  void damagedEntriesCauseNoError() {
    var random = new Random(1);
    for (Object value : values()) {
      for (int i = 0; i < 150; i++) {
        byte[] entry = format.encode(value);
        int at = 4 + random.nextInt(entry.length - 4);
        Arrays.fill(entry, at, Math.min(entry.length, at + 1 + random.nextInt(4)), (byte) (i % 2 == 0 ? 0xFF : random.nextInt()));
        try {
          format.decode(entry);
        } catch (RuntimeException undecodable) {
          // The client counts it as a miss, as it would not an OutOfMemoryError.
        }
      }
    }
  }

  @Test
  void anEntryOfAChangedClassIsUndecodable(@TempDir Path folder) throws Exception {
    String source = "package shop; public class Item { int cents = 1; int count = 2; Size size = Size.S; } enum Size { S, L }";
    ClassLoader first = compile(folder, source);
    byte[] entry = format(first, "shop").encode(first.loadClass("shop.Item").getConstructor().newInstance());
    Object same = format(compile(folder, source.replace("S, L", "XS, S, L")), "shop").decode(entry);
    assertThat(same).hasFieldOrPropertyWithValue("count", 2).extracting("size").hasToString("S");
    for (String change : List.of("cents>centimes", "int count>long count", "int cents>int tax; int cents", "S,>M,")) {
      String changed = source.replace(change.split(">")[0], change.split(">")[1]);
      var later = format(compile(folder, changed.contains("M,") ? changed.replace("Size.S", "Size.M") : changed), "shop");
      assertThatThrownBy(() -> later.decode(entry), change).isInstanceOf(RuntimeException.class);
    }
  }

  @Test
  void anEntryOfAnotherReturnTypeIsUndecodable() throws Exception {
    byte[] entry = format.encode(List.of(1));
    assertThat(format.codec(ResolvableType.forClassWithGenerics(List.class, Number.class)).decode(entry)).isEqualTo(List.of(1));
    for (var type : List.of(ResolvableType.forClass(Set.class), ResolvableType.forClassWithGenerics(List.class, Long.class))) {
      assertThatThrownBy(() -> format.codec(type).decode(entry)).hasMessageContaining("is not a");
    }
  }

  private static ClassLoader compile(Path parent, String source) throws Exception {
    Path folder = Files.createTempDirectory(parent, "");
    Path file = Files.writeString(folder.resolve("Item.java"), source);
    assertThat(ToolProvider.getSystemJavaCompiler().run(null, null, null, "-cp", "" + folder, "-d", "" + folder, "" + file)).isZero();
    return new URLClassLoader(new URL[] {folder.toUri().toURL()});
  }
}

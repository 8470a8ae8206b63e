package cacheservice.grpc;

import cacheservice.KeyTemplate;
import cacheservice.KeyTemplate.Marked;
import com.google.protobuf.*;
import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.EnumValueDescriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;

/** The template of a key or a tag, over the fields of a request. */
final class FieldTemplate {
  final String text;
  final KeyTemplate template;
  final boolean hasDigest;
  /** That of {*} is empty. */
  private final List<List<FieldDescriptor>> paths = new ArrayList<>();

  private FieldTemplate(Descriptor request, String text) {
    this.text = text;
    template = KeyTemplate.parse(text);
    hasDigest = template.names().contains("*");
    for (var name : template.names()) {
      var path = name.equals("*") ? List.<FieldDescriptor>of() : path(request, name, text);
      require(path.isEmpty() || !isMessage(path.get(path.size() - 1)) && path.stream().noneMatch(FieldDescriptor::isRepeated),
          "{" + name + "} in " + text + " is a message, a list or a map: name a field with a single value, or put {*} into the key");
      paths.add(path);
    }
  }

  static FieldTemplate ofKey(Descriptor request, String text) {
    var key = new FieldTemplate(request, text);
    require(key.template.literals().get(0).indexOf(':') > 0,
        "the key \"" + text + "\" must begin with a literal namespace and a colon, as in product:{id}");
    return key;
  }

  static List<FieldTemplate> ofTags(Descriptor request, List<String> texts) {
    require(texts.size() <= 16, "`tags` may have at most 16 elements, not " + texts.size());
    var tags = texts.stream().map(text -> new FieldTemplate(request, text)).toList();
    for (var tag : tags) {
      require(!tag.template.literals().get(0).isEmpty(), "the tag \"" + tag.text + "\" must begin with literal text, as in product:{id}");
      require(!tag.hasDigest, "the tag " + tag.text + " has {*}, which only a key may have: name fields instead");
    }
    return tags;
  }

  static void require(boolean condition, String otherwise) {
    if (!condition) throw new IllegalArgumentException(otherwise);
  }

  static boolean isMessage(FieldDescriptor field) { return field.getJavaType() == FieldDescriptor.JavaType.MESSAGE; }

  static List<FieldDescriptor> path(Descriptor owner, String names, String where) {
    var path = new ArrayList<FieldDescriptor>();
    for (var name : names.split("\\.", -1)) {
      var field = owner == null ? null : owner.findFieldByName(name);
      require(field != null, where + " names " + names + ", but the request has no such field");
      path.add(field);
      owner = isMessage(field) && !field.isMapField() ? field.getMessageType() : null;
    }
    return path;
  }

  Object[] inKey(Message request, String digest) {
    return paths.stream().map(path -> path.isEmpty() ? digest : value(request, path, true)).toArray();
  }

  String tag(Message request) { return template.tag(paths.stream().map(path -> value(request, path, false)).toArray()); }

  private static Object value(Message message, List<FieldDescriptor> path, boolean isKey) {
    var field = path.get(0);
    if (isKey && field.hasPresence() && !message.hasField(field)) return isMessage(field) ? new Marked("None(" + field.getName() + ")") : null;
    var value = message.getField(field);
    return switch (field.getType()) {
      case MESSAGE, GROUP -> value((Message) value, path.subList(1, path.size()), isKey);
      case UINT32, FIXED32 -> Integer.toUnsignedString((Integer) value);
      case UINT64, FIXED64 -> Long.toUnsignedString((Long) value);
      case ENUM -> ((EnumValueDescriptor) value).getNumber();
      case BYTES -> ((ByteString) value).toByteArray();
      case STRING -> ((String) value).indexOf('\uFFFD') < 0 || !message.hasField(field) ? value : rawText(message, field, isKey);
      default -> value;
    };
  }

  /** In proto2, a string may have any bytes. Its getter replaces those that are not UTF-8. */
  private static Object rawText(Message message, FieldDescriptor field, boolean isKey) {
    try {
      var bytes = UnknownFieldSet.parseFrom(message.toByteString()).getField(field.getNumber()).getLengthDelimitedList().get(0);
      if (bytes.isValidUtf8()) return bytes.toStringUtf8();
      return isKey ? new Marked("bytes(" + HexFormat.of().formatHex(bytes.toByteArray()) + ")") : bytes.toByteArray();
    } catch (InvalidProtocolBufferException impossible) {
      throw new AssertionError(impossible);
    }
  }
}

package cacheservice.grpc;

import static cacheservice.grpc.FieldTemplate.isMessage;
import static cacheservice.grpc.FieldTemplate.require;

import com.google.protobuf.Descriptors.Descriptor;
import com.google.protobuf.Descriptors.EnumValueDescriptor;
import com.google.protobuf.Descriptors.FieldDescriptor;
import com.google.protobuf.Message;
import java.util.List;

/** An element of a policy's {@code bypass}. A null {@code value} stands for any but the default. */
record Condition(List<FieldDescriptor> outer, FieldDescriptor field, EnumValueDescriptor value) {
  static Condition parse(Descriptor request, String text) {
    var parts = text.split("=", 2);
    var path = FieldTemplate.path(request, parts[0], "`bypass`");
    var outer = path.subList(0, path.size() - 1);
    var field = path.get(path.size() - 1);
    require(outer.stream().noneMatch(FieldDescriptor::isRepeated), "`bypass` has \"" + text + "\": it leads through a list");
    if (parts.length == 1) return new Condition(outer, field, null);
    var value = field.getType() == FieldDescriptor.Type.ENUM && !field.isRepeated() ? field.getEnumType().findValueByName(parts[1]) : null;
    require(value != null,
        "`bypass` has \"" + text + "\": only a field with a single enum can be compared, and only with the name of one of its values");
    return new Condition(outer, field, value);
  }

  boolean holds(Message message) {
    for (var each : outer) message = (Message) message.getField(each);
    if (value != null) return ((EnumValueDescriptor) message.getField(field)).getNumber() == value.getNumber();
    if (field.isRepeated()) return message.getRepeatedFieldCount(field) > 0;
    return isMessage(field) ? message.hasField(field) : !message.getField(field).equals(field.getDefaultValue());
  }
}

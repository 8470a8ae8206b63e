package cacheservice.spring;

import java.lang.reflect.Type;
import org.springframework.beans.factory.BeanFactory;
import tools.jackson.databind.json.JsonMapper;
import tools.jackson.databind.jsontype.BasicPolymorphicTypeValidator;

/** The mapper of Spring Boot 4. */
record Jackson3Mapper(JsonMapper mapper) implements JsonFormat.Mapper {
  static JsonFormat.Mapper of(BeanFactory beans) {
    var own = beans.getBeanProvider(JsonMapper.class).getIfUnique(JsonMapper::shared);
    var noClasses = BasicPolymorphicTypeValidator.builder().build();
    return new Jackson3Mapper(
        own.rebuild().deactivateDefaultTyping().polymorphicTypeValidator(noClasses).build());
  }

  @Override
  public byte[] write(Object value) {
    return mapper.writeValueAsBytes(value);
  }

  @Override
  public Object read(byte[] bytes, Type type) {
    return mapper.readValue(bytes, mapper.constructType(type));
  }
}

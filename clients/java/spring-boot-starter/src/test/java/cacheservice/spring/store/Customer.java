package cacheservice.spring.store;

import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import java.io.Serializable;
import java.util.ArrayList;
import java.util.List;

/** The user whom each request loads first. */
@Entity
@SuppressWarnings("serial")
public class Customer implements Serializable {
  @Id public long id;
  public String name;
  public int visits;
  @ElementCollection public List<String> notes = new ArrayList<>();
}

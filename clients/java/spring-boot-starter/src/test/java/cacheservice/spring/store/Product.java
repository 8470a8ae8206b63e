package cacheservice.spring.store;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.ManyToOne;
import java.io.Serializable;

/** What is cached. */
@Entity
@SuppressWarnings("serial")
public class Product implements Serializable {
  @Id public long id;
  public String name;
  @ManyToOne public Customer seller;
}

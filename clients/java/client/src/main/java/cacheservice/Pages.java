package cacheservice;

import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.function.Function;

/** Iterates over what is read a page at a time. After an error, it asks for that page again. */
final class Pages {
  /** {@code next} is null for the last page. */
  record Page<P, T>(List<T> items, P next) {}

  static final int SIZE = 1_000;

  private Pages() {}

  static <P, T> Iterator<T> iterator(P first, Function<P, Page<P, T>> read) {
    return new Iterator<>() {
      Iterator<T> items = Collections.emptyIterator();
      P position = first;

      @Override
      public boolean hasNext() {
        while (!items.hasNext() && position != null) {
          var page = read.apply(position);
          items = page.items.iterator();
          position = page.next;
        }
        return items.hasNext();
      }

      @Override
      public T next() {
        if (!hasNext()) {
          throw new NoSuchElementException();
        }
        return items.next();
      }
    };
  }
}

/* Replaces glibc's malloc_trim, by LD_PRELOAD.

   The Python package of protobuf calls it for every ten thousand blocks that it frees. That takes microseconds for
   each hole in the heap: after half of a large cache has expired, requests would wait for it several times a second.
   The node itself calls the original when it needs memory back.

   Outside the image, compile it with `cc -shared -fPIC -o /opt/cacheservice/lib/no_trim.so no_trim.c`, and add
   Environment=LD_PRELOAD=/opt/cacheservice/lib/no_trim.so to the unit's section [Service]. */

int malloc_trim(unsigned long pad) {
  (void)pad;
  return 0;
}

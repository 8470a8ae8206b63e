/* Replaces glibc's malloc_trim, by LD_PRELOAD (docs/operations/memory.md, "Pauses in large heaps").

   The Python package of protobuf calls it for every ten thousand blocks that it frees. That takes microseconds for
   each hole in the heap: after half of a large cache has expired, requests would wait for it several times a second.
   The node itself calls the original when it needs memory back. */

int malloc_trim(unsigned long pad) {
  (void)pad;
  return 0;
}

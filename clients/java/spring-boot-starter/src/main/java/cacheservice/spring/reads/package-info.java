/**
 * Finds out what a cached method may have read: how old its rows are, and whether they are
 * committed. Nothing here sends a statement on the application's connections. The entry is {@link
 * cacheservice.spring.reads.Reads}, and no class is meant for applications.
 */
package cacheservice.spring.reads;

/**
 * The Java client for kv. Start with {@link kv.client.KvClient}, which blocks, or {@link kv.client.AsyncKvClient}.
 *
 * <p>Both hand their calls to one thread, {@code Loop}, which alone touches routes, sessions and connections. A request
 * goes from {@code Requests} through {@code Execute} and {@code Choice} to a {@code Node} and its {@code Pipeline}.
 */
@NullMarked
package kv.client;

import org.jspecify.annotations.NullMarked;

/**
 * Consumer groups for sharded Redis Streams. Start with {@link dev.rsc.RscConsumer} and {@link dev.rsc.RscProducer}.
 *
 * <p>All clients of a JVM share one {@code rsc} child process, which talks to Redis and the coordinators, and makes
 * every decision about messages. This library runs the handlers.
 */
package dev.rsc;

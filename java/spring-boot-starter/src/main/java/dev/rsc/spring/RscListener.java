package dev.rsc.spring;

import dev.rsc.Message;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import java.util.List;

/**
 * Has a bean's method handle the messages of a stream. Different keys run concurrently, and each key in order.
 *
 * <p>The method returns {@code void}, and takes the payload, a {@link Message}, or a {@link List} of either. Returning
 * acknowledges the message, and an exception causes a retry. Every attribute can have placeholders. One that is left
 * out has the value of the property {@code rsc.consumer.*} with its name.
 *
 * <p>A payload with {@code Valid} or {@code Validated} is validated as part of its decoding. The startup fails if two
 * listeners have the same stream and group.
 */
@Documented
@Target(ElementType.METHOD)
@Retention(RetentionPolicy.RUNTIME)
public @interface RscListener {
    String stream();

    String group();

    /** How many calls run at once, up to 1000. Default: 16, or 1 for batches of any keys. */
    String concurrency() default "";

    /** Dead-letters a message once it has been failing for this long. It gives up order. */
    String retryFor() default "";

    /** Dead-letters a message after this many failures. It gives up order. */
    String maxDeliveries() default "";

    /** The time after which a call has failed and is interrupted. Default: 5m. */
    String handlerTimeout() default "";

    /** The first delay after a failure, which doubles with each attempt. Default: 250ms. */
    String retryDelay() default "";

    /** The longest delay after a failure. Default: 30s. */
    String maxRetryDelay() default "";

    /** How long calls may run at shutdown. Default: 20s, or the handler timeout with a handoff wait. */
    String drainTimeout() default "";

    /** How long a shard that moves waits for running calls. After that, only their own keys wait. */
    String handoffWait() default "";

    /** Whether other consumers take over as soon as this process ends. Default: true. */
    String will() default "";

    /** Whether the messages of a key or of a shard run one at a time. Default: key. */
    String order() default "";

    /** The field with the key of messages that other producers have written. */
    String keyField() default "";

    /** The text that ends the tenant's name in a key, so that a flood delays only its tenant. */
    String tenantSeparator() default "";

    /** An ID that is unique in the group. Default: the host name and a random suffix. */
    String memberId() default "";

    /** Whether acknowledged messages are deleted: xack, xackdel or auto. Default: xack. */
    String ackMode() default "";

    /** The limit of buffered messages per shard. Default: 128, growing to 10000. */
    String readAhead() default "";

    /** The child process's memory for messages. Default: 64MB. */
    String maxBufferBytes() default "";

    /** The limit of connections to each Redis node. Default: 512. */
    String maxConnections() default "";

    /** The time after which slow or failing work is reported. Default: 30s. */
    String stalledAfter() default "";

    /** The timeout of a Redis command. Default: 2s. */
    String commandTimeout() default "";

    /** The most messages in one call of a listener that takes a list. Default: 100. */
    String maxMessages() default "";

    /** Whether each list has the waiting messages of only one key. Default: false. */
    String perKey() default "";
}

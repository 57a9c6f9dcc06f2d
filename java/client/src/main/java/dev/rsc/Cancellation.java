package dev.rsc;

/** The reason why a handler was interrupted. Its result no longer counts. */
public enum Cancellation {
    /** It has exceeded {@code handlerTimeout}. */
    TIMEOUT,
    /** A {@linkplain RscGroup.SkipOptions#cancel() skip} has cancelled it. */
    REQUEST,
    /** Its shard was lost, or the drain has timed out. */
    SHARD_LOST,
    /** The child process has ended. */
    CHILD_PROCESS_ENDED
}

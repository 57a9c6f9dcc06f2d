package dev.rsc;

import java.util.List;

/** At least one message of a batch failed. */
public class BatchPublishException extends PublishException {
    /** The result of one message. Exactly one of its components is not {@code null}. */
    public record Result(Published published, PublishException failure) {}

    private final List<Result> results;

    BatchPublishException(List<Result> results, List<PublishException> failures) {
        super(
                "%d of %d messages failed: %s"
                        .formatted(failures.size(), results.size(), failures.getFirst().getMessage()),
                failures.stream().allMatch(PublishException::isRetryable));
        this.results = results;
    }

    /** Returns the result of each message, in the order of the batch. */
    public List<Result> results() {
        return results;
    }

    @Override
    public boolean mayBePublished() {
        return results.stream().anyMatch(result -> result.failure() == null || result.failure().mayBePublished());
    }
}

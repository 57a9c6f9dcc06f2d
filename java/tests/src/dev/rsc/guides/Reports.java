package dev.rsc.guides;

import dev.rsc.Message;
import dev.rsc.spring.RscListener;
import org.springframework.stereotype.Service;

// Also set spring.lifecycle.timeout-per-shutdown-phase=310s.
@Service
class Reports {
    record Report(int pages) {}

    @RscListener(stream = "report-jobs", group = "render",
            handoffWait = "1s", handlerTimeout = "5m", stalledAfter = "5m")
    void render(Message<Report> message) throws InterruptedException {
        for (int page = 0; page < message.payload().pages(); page++) {
            if (message.isCancelled()) {
                throw new InterruptedException(); // the message will be delivered again
            }
            Thread.sleep(1_000); // stands for the work on one page
            System.out.println(message.key() + ": rendered page " + page);
        }
    }
}

package dev.rsc;

import java.io.IOException;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Path;
import java.util.Optional;

/**
 * Keeps the consumers' wills open for as long as this process may run their handlers (ADR 0022).
 *
 * <p>The child sends their descriptors over a Unix socket. Reading from that socket or closing it would execute them.
 */
final class WillSocket implements AutoCloseable {
    private final PrivateDirectory directory;
    private final ServerSocketChannel listener;
    private SocketChannel connection;

    private WillSocket(PrivateDirectory directory, ServerSocketChannel listener) {
        this.directory = directory;
        this.listener = listener;
    }

    /** Returns nothing, and logs the consequence, if there is no writable directory. */
    static Optional<WillSocket> listen() {
        WillSocket socket = null;
        try {
            var directory = PrivateDirectory.create(/* isForProgram= */ false);
            socket = new WillSocket(directory, ServerSocketChannel.open(StandardProtocolFamily.UNIX));
            socket.listener.bind(UnixDomainSocketAddress.of(socket.path())).configureBlocking(false);
            return Optional.of(socket);
        } catch (IOException error) {
            if (socket != null) {
                socket.close();
            }
            Log.LOGGER.warn(
                    "failed to create a socket in a temporary directory, so keys wait for the lease "
                            + "(15 s by default) if this process crashes together with its child: {}",
                    error.toString());
            return Optional.empty();
        }
    }

    Path path() {
        return directory.resolve("wills");
    }

    /** Accepts the child, which has connected by now if it can share wills, and removes the path. */
    synchronized void accept() throws IOException {
        try (directory; listener) {
            connection = listener.accept();
        }
    }

    @Override
    public synchronized void close() {
        try (directory; listener) {
            if (connection != null) {
                connection.close();
            }
        } catch (IOException error) {
            Log.LOGGER.debug("failed to close the socket of the wills", error);
        }
    }
}

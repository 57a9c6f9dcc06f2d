import java.net.InetSocketAddress;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.server.handler.StatisticsHandler;
import org.eclipse.jetty.servlet.ServletContextHandler;
import org.eclipse.jetty.servlet.ServletHolder;
import org.springframework.context.annotation.Bean;
import org.springframework.http.converter.json.MappingJackson2HttpMessageConverter;
import org.springframework.web.context.support.AnnotationConfigWebApplicationContext;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.mvc.method.annotation.ExceptionHandlerExceptionResolver;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerAdapter;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerMapping;

/** Serves the controller with Jetty. An application that uses Spring Boot does not need this class. */
public class App {
    static final int PORT = Integer.parseInt(System.getenv().getOrDefault("PORT", "3000"));

    /** Lets controllers take their request bodies from JSON. */
    @Bean
    public RequestMappingHandlerAdapter handlerAdapter() {
        var adapter = new RequestMappingHandlerAdapter();
        adapter.getMessageConverters().add(new MappingJackson2HttpMessageConverter());
        return adapter;
    }

    /** Closes the port, and exits once the running requests have ended. */
    static void stop(Server server) {
        try {
            server.stop();
            Runtime.getRuntime().halt(0);
        } catch (Exception error) {
            error.printStackTrace();
        }
    }

    public static void main(String[] arguments) throws Exception {
        var spring = new AnnotationConfigWebApplicationContext();
        spring.register(App.class, OrderController.class);
        spring.register(RequestMappingHandlerMapping.class, ExceptionHandlerExceptionResolver.class);
        var servlets = new ServletContextHandler();
        servlets.addServlet(new ServletHolder(new DispatcherServlet(spring)), "/");

        // Jetty waits only for the requests that this handler counts.
        var requests = new StatisticsHandler();
        requests.setHandler(servlets);
        var server = new Server(new InetSocketAddress("127.0.0.1", PORT));
        server.setHandler(requests);
        server.setStopTimeout(30_000);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(server)));
        server.start();
    }
}

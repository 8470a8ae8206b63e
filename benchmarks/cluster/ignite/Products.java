import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.stream.Collectors;
import org.apache.ignite.Ignite;
import org.apache.ignite.IgniteDataStreamer;
import org.apache.ignite.Ignition;
import org.apache.ignite.cache.query.SqlFieldsQuery;
import org.apache.ignite.cache.query.annotations.QuerySqlField;
import org.apache.ignite.configuration.CacheConfiguration;
import org.apache.ignite.configuration.IgniteConfiguration;
import org.apache.ignite.spi.communication.tcp.TcpCommunicationSpi;
import org.apache.ignite.spi.discovery.tcp.TcpDiscoverySpi;
import org.apache.ignite.spi.discovery.tcp.ipfinder.vm.TcpDiscoveryVmIpFinder;

/**
 * An Apache Ignite node for sql_ignite.py. Arguments: its discovery port, its communication port, and the first
 * node's discovery port. Answers each line of standard input, "nodes", "load FILE" or a query, with a line of JSON.
 */
public class Products {
    private static final String CACHE = "products";

    @QuerySqlField long id;
    @QuerySqlField String name;
    @QuerySqlField String category;
    @QuerySqlField double price;
    @QuerySqlField long stock;
    @QuerySqlField boolean active;
    @QuerySqlField String description;

    Products(String[] fields) {
        id = Long.parseLong(fields[0]);
        name = fields[1];
        category = fields[2];
        price = Double.parseDouble(fields[3]);
        stock = Long.parseLong(fields[4]);
        active = Boolean.parseBoolean(fields[5]);
        description = fields[6];
    }

    public static void main(String[] ports) throws IOException {
        var answers = System.out;
        System.setOut(System.err); // Ignite prints its banner there.
        try (var node = Ignition.start(configuration(ports))) {
            var commands = new BufferedReader(new InputStreamReader(System.in));
            for (String command; (command = commands.readLine()) != null; ) {
                if (command.equals("nodes")) {
                    answers.println(node.cluster().nodes().size());
                } else if (command.startsWith("load ")) {
                    answers.println(load(node, Path.of(command.substring("load ".length()))));
                } else {
                    answers.println(json(node.cache(CACHE).query(new SqlFieldsQuery(command)).getAll()));
                }
            }
        }
    }

    private static IgniteConfiguration configuration(String[] ports) {
        var seeds = new TcpDiscoveryVmIpFinder().setAddresses(List.of("127.0.0.1:" + ports[2]));
        return new IgniteConfiguration()
                .setLocalHost("127.0.0.1")
                .setDiscoverySpi(new TcpDiscoverySpi().setLocalPort(Integer.parseInt(ports[0])).setIpFinder(seeds))
                .setCommunicationSpi(new TcpCommunicationSpi().setLocalPort(Integer.parseInt(ports[1])))
                .setDataStreamerThreadPoolSize(1) // The default of 8 starves the JIT compiler on few cores.
                .setConnectorConfiguration(null)
                .setClientConnectorConfiguration(null);
    }

    private static long load(Ignite node, Path file) throws IOException {
        var cache = node.createCache(new CacheConfiguration<Long, Products>(CACHE)
                .setBackups(1)
                .setIndexedTypes(Long.class, Products.class));
        try (IgniteDataStreamer<Long, Products> streamer = node.dataStreamer(CACHE);
                var lines = Files.lines(file)) {
            lines.map(line -> new Products(line.split("\t"))).forEach(row -> streamer.addData(row.id, row));
        }
        return cache.sizeLong();
    }

    private static String json(Object value) {
        if (value instanceof List<?> items) {
            return items.stream().map(Products::json).collect(Collectors.joining(",", "[", "]"));
        }
        return value instanceof String ? "\"" + value + "\"" : String.valueOf(value);
    }
}

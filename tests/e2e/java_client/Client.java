import com.google.protobuf.Empty;
import com.google.protobuf.StringValue;
import io.grpc.CallOptions;
import io.grpc.ManagedChannelBuilder;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import java.util.concurrent.TimeUnit;

/**
 * Prints the value of a key: {@code Client ADDRESS KEY}.
 *
 * <p>Nothing is generated, to keep the build short: a StringValue has the same bytes as a GetRequest, and an Empty
 * keeps the fields of the GetResponse by their numbers.
 */
public class Client {
  private static final int VALUE_FIELD = 2;

  public static void main(String[] args) {
    var get =
        MethodDescriptor.newBuilder(
                ProtoUtils.marshaller(StringValue.getDefaultInstance()),
                ProtoUtils.marshaller(Empty.getDefaultInstance()))
            .setType(MethodDescriptor.MethodType.UNARY)
            .setFullMethodName("cacheservice.v1.CacheService/Get")
            .build();
    var channel = ManagedChannelBuilder.forTarget(args[0]).usePlaintext().build();
    var options = CallOptions.DEFAULT.withDeadlineAfter(60, TimeUnit.SECONDS);
    var response = ClientCalls.blockingUnaryCall(channel, get, options, StringValue.of(args[1]));
    var value = response.getUnknownFields().getField(VALUE_FIELD).getLengthDelimitedList().get(0);
    System.out.print(value.toStringUtf8());
    channel.shutdownNow();
  }
}

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ManagedChannelBuilder;
import io.grpc.ManagedChannelProvider;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.util.Collection;
import java.util.List;

/** Sends every gRPC channel to PUBSUB_EMULATOR_HOST, in plain text and without credentials. gRPC finds it through META-INF/services. */
public class ToCluster extends ManagedChannelProvider implements ClientInterceptor {
  @Override
  protected boolean isAvailable() {
    return true;
  }

  /** The highest priority. gRPC's own providers have 5 or less. */
  @Override
  protected int priority() {
    return 10;
  }

  @Override
  protected Collection<Class<? extends SocketAddress>> getSupportedSocketAddressTypes() {
    return List.of(InetSocketAddress.class);
  }

  @Override
  protected ManagedChannelBuilder<?> builderForAddress(String host, int port) {
    return builderForTarget(host);
  }

  @Override
  protected ManagedChannelBuilder<?> builderForTarget(String ignored) {
    return NettyChannelBuilder.forTarget(System.getenv("PUBSUB_EMULATOR_HOST")).usePlaintext().intercept(this);
  }

  @Override
  public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
    return next.newCall(method, options.withCallCredentials(null));
  }
}

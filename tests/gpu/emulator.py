"""An emulated GPU: real values, computed on the CPU, under the rules of a GPU.

    with emulated_gpu("T4") as gpu:
        train(...)
    assert gpu.dtypes[torch.float16]

Tensors report the device `cuda:0`, so torch's own CUDA autocast, derivatives and GradScaler run unchanged. Mixing
devices, NumPy views of device tensors, CPU generators and non-deterministic operators fail as on a GPU. So do
float64, as on Apple's, and non-blocking copies to the CPU, which on a GPU would give stale values.

Not emulated: cuDNN, NCCL, streams, memory limits, speed, and other threads. The emulator uses private interfaces of
torch, and needs its CUDA build on a machine without a GPU.
"""

import re
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import torch
from torch.optim import optimizer
from torch.utils import _foreach_utils, backend_registration
from torch.utils.checkpoint import GraphExecGroup

from datavector.training import device
from tests.gpu.monitor import COPIES, INDEXING, GpuMonitor, is_on_gpu, leaves

aten = torch.ops.aten
CPU = torch.device("cpu")
COMPOSITE = torch.DispatchKey.CompositeImplicitAutograd
CAPABILITIES = {"V100": (7, 0), "T4": (7, 5), "L4": (8, 9)}
OTHER_ACCELERATOR = "emulated"  # The device type that stands in for MPS, which only torch's macOS build can address.
HALF_DTYPES = (torch.float16, torch.bfloat16)
# Tensor cores accumulate these in float32. The CPU's own half-precision kernels are also up to 100 times slower.
ACCUMULATING = re.compile(r"addmm|bmm|mm|convolution(_backward)?|_scaled_dot_product_flash_attention_for_cpu.*")
# The operators of image networks without a deterministic CUDA kernel; see `torch.use_deterministic_algorithms`.
NONDETERMINISTIC = re.compile(r"(_adaptive_avg_pool.d|adaptive_max_pool2d|avg_pool3d|grid_sampler_.d)_backward")


def _set_data(tensor: torch.Tensor, value: torch.Tensor) -> None:
    """Implement `tensor.data = value`, by which `Module.to` moves a parameter without replacing the object."""
    if is_on_gpu(tensor) != is_on_gpu(value):
        torch.utils.swap_tensors(tensor, torch.nn.Parameter(value, tensor.requires_grad))
        return
    torch.Tensor.data.__set__(tensor, value)
    if is_on_gpu(value):
        tensor.host = value.host


DATA = property(torch.Tensor.data.__get__, _set_data)


class GpuTensor(torch.Tensor):
    """A tensor on the emulated GPU. Its values are in the CPU tensor `host`."""

    __torch_function__ = torch._C._disabled_torch_function_impl
    data = DATA

    @staticmethod
    def __new__(cls, host: torch.Tensor) -> GpuTensor:
        gpu = torch.device(torch.accelerator.current_accelerator().type, 0)
        with torch.inference_mode(host.is_inference() and torch.is_inference_mode_enabled()):  # Matters for views.
            tensor = cls._make_wrapper_subclass(
                cls, host.shape, host.stride(), host.storage_offset(), dtype=host.dtype, device=gpu
            )
        tensor.host = host
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        raise RuntimeError(f"{func}: a GPU tensor was used outside `emulated_gpu`")

    def __repr__(self) -> str:
        return f"GpuTensor({self.host!r})"

    def __reduce_ex__(self, protocol):  # As with a real GPU, loading needs the device or `map_location`.
        arguments = (self.detach().cpu(), self.dtype, str(self.device), self.requires_grad)
        return torch._utils._rebuild_device_tensor_from_cpu_tensor, arguments

    def numpy(self, *, force: bool = False):
        if not force:
            raise TypeError(f"can't convert {self.device} device type tensor to numpy. Use Tensor.cpu() first.")
        return self.detach().cpu().numpy()

    def tolist(self):
        return self.detach().cpu().tolist()


class EmulatedGpu(GpuMonitor):
    """Checks each operator that involves the GPU, and computes it on the CPU.

    Attributes:
        generator: The device's own source of random numbers.
    """

    def __init__(self) -> None:
        super().__init__()
        self.generator = torch.Generator()

    def compute(self, func, args, kwargs):
        if torch._C._dispatch_has_kernel_for_dispatch_key(func.name(), COMPOSITE):  # Only in inference mode.
            with self:
                if func is aten.scaled_dot_product_attention.default:
                    return _attention(*args, **kwargs)
                return func._op_dk(COMPOSITE, *args, **kwargs)
        inputs = [leaf for leaf in leaves((*args, *kwargs.values())) if isinstance(leaf, torch.Tensor)]
        _check_devices(func, args, kwargs, inputs)
        _check_determinism(func.overloadpacket.__name__)
        host_kwargs = {name: _to_host(value) for name, value in kwargs.items()}
        with self._device_random_numbers() if torch.Tag.nondeterministic_seeded in func.tags else nullcontext():
            result = _run_cpu_kernel(func, _map(_to_host, args), host_kwargs)
        if kwargs.get("device") == CPU:
            return result
        if torch.Tag.inplace_view in func.tags:  # Such as `unsqueeze_`: the wrapper needs the new shape too.
            with self:
                args[0].data = GpuTensor(result)
        written = {id(_to_host(tensor)): tensor for tensor in inputs} if func._schema.is_mutable else {}
        return _map(lambda leaf: written[id(leaf)] if id(leaf) in written else _to_gpu(leaf), result)

    @contextmanager
    def _device_random_numbers(self) -> Iterator[None]:
        """Draw from the device's generator, and leave the CPU's alone."""
        cpu_state = torch.get_rng_state()
        torch.set_rng_state(self.generator.get_state())
        yield
        self.generator.set_state(torch.get_rng_state())
        torch.set_rng_state(cpu_state)


def _run_cpu_kernel(func, args, kwargs):
    # The CPU's softmax cannot change the type on the way, as CUDA's does.
    if func in (aten._softmax.default, aten._log_softmax.default) and args[2]:
        return func(args[0].float(), args[1], False)
    if func in (aten._softmax_backward_data.default, aten._log_softmax_backward_data.default):
        return func(*args[:3], args[0].dtype).to(args[3])
    name = func.overloadpacket.__name__
    if not ACCUMULATING.fullmatch(name) or args[0].dtype not in HALF_DTYPES:
        return func(*args, **kwargs)
    dtype = args[0].dtype
    if any(isinstance(operand, torch.Tensor) and operand.dtype is not dtype for operand in args[:3]):
        raise RuntimeError(f"{func}: the operands must have the same dtype")
    result = func(*(value.float() if isinstance(value, torch.Tensor) else value for value in args), **kwargs)
    if name.endswith("attention_for_cpu"):  # Its second output, the log-sum-exp, is always float32.
        return result[0].to(dtype), result[1]
    return _map(lambda tensor: None if tensor is None else tensor.to(dtype), result)


def _check_devices(func, args, kwargs, inputs) -> None:
    name = func.overloadpacket.__name__
    if kwargs.get("generator") is not None:  # Without a driver, only CPU generators exist.
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    is_download = name in COPIES and not is_on_gpu(kwargs.get("device", args[0]))
    if is_download and (kwargs.get("non_blocking") or any(args[2:])):
        raise RuntimeError("a non-blocking copy to the CPU returns before its values have arrived")
    if name in COPIES or "device" in kwargs:
        return
    if name in INDEXING:  # Their indices may be on the CPU.
        if not is_on_gpu(args[0]):
            raise RuntimeError("indices should be either on cpu or on the same device as the indexed tensor (cpu)")
        inputs = [value for value in args[2:3] if isinstance(value, torch.Tensor)]
    allows_scalars = torch.Tag.pointwise in func.tags or name in INDEXING or name in ("fill_", "masked_fill_")
    is_output_on_cpu = func._schema.is_mutable and not is_on_gpu(leaves(args[0])[0])
    if is_output_on_cpu or any(not is_on_gpu(tensor) and (tensor.dim() or not allows_scalars) for tensor in inputs):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu in {func}")


def _check_determinism(name: str) -> None:
    if NONDETERMINISTIC.fullmatch(name) and torch.are_deterministic_algorithms_enabled():
        message = f"{name} does not have a deterministic implementation"
        if not torch.is_deterministic_algorithms_warn_only_enabled():
            raise RuntimeError(message)
        warnings.warn(message, stacklevel=1)


def _attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, *, scale=None, enable_gqa=False):
    """Replace the choice of an attention kernel, which would query the driver."""
    if dropout_p or enable_gqa or attn_mask is not None or query.dim() != 4 or query.shape[-1] != value.shape[-1]:
        return aten._scaled_dot_product_attention_math(
            query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
        )[0]
    return aten._scaled_dot_product_flash_attention_for_cpu(query, key, value, 0.0, is_causal, scale=scale)[0]


@torch.no_grad()
def _backward(loss: torch.Tensor) -> None:
    """Replace autograd's scheduler, which would ask the driver for streams. The derivatives are still torch's."""
    pending = {loss.grad_fn: {loss.output_nr: torch.ones_like(loss)}}
    group = GraphExecGroup()  # or activation checkpointing would recompute its forward pass for every node
    while pending:
        node = max(pending, key=lambda node: node._sequence_nr())
        incoming = pending.pop(node)
        with group:
            outgoing = getattr(node, "apply", node)(*map(incoming.get, range(len(node._input_metadata))))
        for (parent, index), gradient in zip(node.next_functions, leaves(outgoing), strict=False):
            if parent is not None and gradient is not None:
                expected = parent._input_metadata[index]
                gradient = gradient.sum_to_size(expected.shape).to(expected.dtype)
                gradients = pending.setdefault(parent, {})
                gradients[index] = gradients[index] + gradient if index in gradients else gradient


def _map(function, values):
    if isinstance(values, list):
        return [_map(function, value) for value in values]
    if isinstance(values, tuple):
        return tuple(_map(function, value) for value in values)
    return function(values)


def _to_host(value):
    if isinstance(value, GpuTensor):
        return value.host
    return CPU if is_on_gpu(value) else value


def _to_gpu(value):
    if not isinstance(value, torch.Tensor):
        return value
    if value.dtype is torch.float64 and value.dim():  # GradScaler's scalar is exempt: torch adapts it to the device.
        raise TypeError("Apple's GPUs do not support float64")
    return GpuTensor(value)


def _device_functions(gpu: EmulatedGpu, **return_values: object) -> dict[str, object]:
    """Return what torch.cuda, or the module of another accelerator, must have for one device."""
    return_values |= {"is_available": True, "is_initialized": True, "current_device": 0, "_is_in_bad_fork": False}
    return_values |= dict.fromkeys(("_lazy_init", "set_device", "empty_cache", "synchronize"))
    return {
        **{name: lambda *_, value=value, **__: value for name, value in return_values.items()},
        "manual_seed": gpu.generator.manual_seed,
        "manual_seed_all": gpu.generator.manual_seed,
        "get_rng_state": lambda *_: gpu.generator.get_state(),
        "set_rng_state": lambda state, *_: gpu.generator.set_state(state),
    }


@contextmanager
def emulated_gpu(model: str = "T4", *, count: int = 1) -> Iterator[EmulatedGpu]:
    """Give this thread a GPU.

    Args:
        model: One of CAPABILITIES, or OTHER_ACCELERATOR, which stays registered until the process ends.
        count: The number of NVIDIA GPUs that torch reports. A process can compute on only one of them.
    """
    gpu = EmulatedGpu()
    with ExitStack() as stack:
        if model == OTHER_ACCELERATOR:
            functions = _device_functions(gpu, device_count=1, get_amp_supported_dtype=HALF_DTYPES)
            backend_registration._setup_privateuseone_for_python_backend(model, SimpleNamespace(**functions))
            autograd_key = "AutogradPrivateUse1"
        else:
            major, minor = CAPABILITIES[model]
            properties = SimpleNamespace(name=f"Emulated {model}", major=major, minor=minor, total_memory=16 << 30)
            functions = _device_functions(
                gpu, device_count=count, get_device_properties=properties, is_current_stream_capturing=False
            )
            stack.enter_context(patch.multiple(torch.cuda, **functions))
            stack.enter_context(patch.object(torch.accelerator, "set_device_index", lambda _: None))
            stack.enter_context(patch.object(torch.Tensor, "pin_memory", torch.Tensor.clone))
            stack.callback(torch._C._set_cudnn_enabled, torch._C._get_cudnn_enabled())
            torch._C._set_cudnn_enabled(False)
            torch._C._ensureCUDADeviceGuardSet()  # Makes switching devices a no-op, for the rest of the process.
            autograd_key = "AutogradCUDA"
        stack.enter_context(patch.object(torch.Tensor, "backward", _backward))
        stack.enter_context(patch.object(torch.nn.Parameter, "data", DATA))
        for module in (optimizer, _foreach_utils):
            stack.enter_context(patch.object(module, "_foreach_supported_types", [torch.Tensor, GpuTensor]))
        library = stack.enter_context(torch.library._scoped_library("aten", "IMPL"))
        library.impl("scaled_dot_product_attention", _attention, autograd_key)
        stack.callback(torch._C._set_only_lift_cpu_tensors, torch._C._only_lift_cpu_tensors())
        torch._C._set_only_lift_cpu_tensors(True)  # Makes `torch.tensor(..., device="cuda")` an ordinary copy.
        device.find_gpu_problem.cache_clear()
        stack.callback(device.find_gpu_problem.cache_clear)
        yield stack.enter_context(gpu)

<?xml version="1.0" ?>
<!-- Made up: a GPU whose memory is a NUMA node, where the kernel keeps 20 GiB of files although no process runs. -->
<nvidia_smi_log>
	<driver_version>570.124.06</driver_version>
	<gpu id="00000009:01:00.0">
		<product_name>NVIDIA GH200 480GB</product_name>
		<addressing_mode>ATS</addressing_mode>
		<fb_memory_usage><total>97871 MiB</total><reserved>1100 MiB</reserved><used>20480 MiB</used></fb_memory_usage>
		<temperature><gpu_temp>30 C</gpu_temp><gpu_temp_slow_tlimit_threshold>-2 C</gpu_temp_slow_tlimit_threshold></temperature>
		<fabric><state>N/A</state></fabric>
		<processes></processes>
	</gpu>
</nvidia_smi_log>
